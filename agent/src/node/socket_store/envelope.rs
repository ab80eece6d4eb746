//! Packs any number of connections into one descriptor: a Unix datagram socket with unread messages that carry them.
//!
//! systemd compares each new descriptor with all that it has stored, and lists them in an environment variable of
//! limited size, so it cannot hold thousands of connections itself. The envelope also keeps the connections together
//! with their state. Closing it closes them all.
//!
//! The first descriptor is a memory file with the [`EnvelopeManifest`], and the connections follow in its order. The
//! watches come last, so a release that does not know them closes them.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _, Seek as _, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd as _, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixDatagram;

use delivery::{SuspendedWatch, WatchedServer};
use inputs::graphite::handover::{ConnectionState, SuspendedConnection, SuspendedSessions, UdpProgress};
use rustix::fs::{MemfdFlags, memfd_create};
use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

const FORMAT: u32 = 1;
/// The kernel's `SCM_MAX_FD`.
const MAX_DESCRIPTORS_PER_MESSAGE: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS_PER_MESSAGE));

#[derive(Serialize, Deserialize)]
struct EnvelopeManifest {
    format: u32,
    connections: Vec<ConnectionState>,
    udp: Option<UdpProgress>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    watches: Vec<WatchedServer>,
}

pub(super) fn pack(sessions: SuspendedSessions, watches: Vec<SuspendedWatch>) -> io::Result<UnixDatagram> {
    let mut manifest = EnvelopeManifest {
        format: FORMAT,
        connections: Vec::new(),
        udp: sessions.udp,
        watches: Vec::new(),
    };
    let mut sockets = Vec::new();
    for SuspendedConnection { socket, state } in sessions.connections {
        manifest.connections.push(state);
        sockets.push(socket);
    }
    for SuspendedWatch { server, socket } in watches {
        manifest.watches.push(server);
        sockets.push(socket);
    }

    let mut manifest_file = File::from(memfd_create("packetboat-handover", MemfdFlags::CLOEXEC)?);
    manifest_file.write_all(&serde_json::to_vec(&manifest)?)?;
    manifest_file.rewind()?;

    let mut descriptors = vec![manifest_file.as_fd()];
    descriptors.extend(sockets.iter().map(OwnedFd::as_fd));

    let (sender, envelope) = UnixDatagram::pair()?;
    for chunk in descriptors.chunks(MAX_DESCRIPTORS_PER_MESSAGE) {
        send_descriptors(&sender, chunk)?;
    }
    Ok(envelope)
}

pub(super) fn unpack(envelope: &UnixDatagram) -> io::Result<(SuspendedSessions, Vec<SuspendedWatch>)> {
    let mut descriptors = receive_descriptors(envelope)?.into_iter();
    let Some(manifest_file) = descriptors.next() else {
        return Err(io::Error::other("an earlier start has already taken them"));
    };

    let mut json = Vec::new();
    File::from(manifest_file).read_to_end(&mut json)?;
    let manifest: EnvelopeManifest = serde_json::from_slice(&json)?;
    if manifest.format != FORMAT {
        return Err(io::Error::other("a later release has stored them in another format"));
    }

    let mut sessions = SuspendedSessions { connections: Vec::new(), udp: manifest.udp };
    for (state, socket) in manifest.connections.into_iter().zip(&mut descriptors) {
        sessions.connections.push(SuspendedConnection { socket, state });
    }

    let mut watches = Vec::new();
    for (server, socket) in manifest.watches.into_iter().zip(descriptors) {
        watches.push(SuspendedWatch { server, socket });
    }
    Ok((sessions, watches))
}

fn send_descriptors(sender: &UnixDatagram, descriptors: &[BorrowedFd<'_>]) -> io::Result<()> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(descriptors));

    // Nobody reads the messages before this process has exited.
    sendmsg(sender, &[IoSlice::new(&[0])], &mut control, SendFlags::DONTWAIT)?;
    Ok(())
}

fn receive_descriptors(envelope: &UnixDatagram) -> io::Result<Vec<OwnedFd>> {
    let mut descriptors = Vec::new();
    loop {
        let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let flags = RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
        let message = match recvmsg(envelope, &mut [IoSliceMut::new(&mut [0])], &mut control, flags) {
            Err(Errno::AGAIN) => return Ok(descriptors),
            result => result?,
        };

        // A missing descriptor would give the later connections the state of other connections.
        if message.flags.contains(ReturnFlags::CTRUNC) {
            return Err(io::Error::other("too many open files; raise LimitNOFILE"));
        }
        for item in control.drain() {
            if let RecvAncillaryMessage::ScmRights(received) = item {
                descriptors.extend(received);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use inputs::graphite::handover::SuspendedTransport;
    use test_support::formats::assert_round_trip;

    use super::*;

    fn suspend(socket: impl Into<OwnedFd>, port: u16) -> SuspendedConnection {
        let transport = SuspendedTransport::Plaintext { peer: ([192, 0, 2, 1], port).into() };
        SuspendedConnection {
            socket: socket.into(),
            state: ConnectionState::at_start(transport),
        }
    }

    #[test]
    fn each_connection_keeps_its_state_across_several_messages() {
        // The tests in this process share its file descriptors.
        access::clients::fd_budget::raise_open_file_limit();

        let mut sessions = SuspendedSessions::default();
        for port in 0..300_u16 {
            let (mut client, socket) = UnixStream::pair().unwrap();
            client.write_all(&port.to_be_bytes()).unwrap();
            sessions.connections.push(suspend(socket, port));
        }
        let envelope = pack(sessions, Vec::new()).unwrap();

        let connections = unpack(&envelope).unwrap().0.connections;
        assert_eq!(connections.len(), 300);
        for SuspendedConnection { socket, state } in connections {
            let mut bytes = [0; 2];
            UnixStream::from(socket).read_exact(&mut bytes).unwrap();
            let SuspendedTransport::Plaintext { peer } = state.transport else {
                panic!("{state:?}")
            };
            assert_eq!(u16::from_be_bytes(bytes), peer.port());
        }
        assert!(unpack(&envelope).is_err(), "a connection must not be resumed twice");
    }

    #[test]
    fn closing_the_envelope_closes_its_connections() {
        let (mut client, socket) = UnixStream::pair().unwrap();
        let sessions = SuspendedSessions {
            connections: vec![suspend(socket, 1)],
            ..SuspendedSessions::default()
        };

        let envelope = pack(sessions, Vec::new()).unwrap();
        client.write_all(b"still open").unwrap();

        drop(envelope);
        assert_eq!(client.read(&mut [0]).unwrap_err().kind(), io::ErrorKind::ConnectionReset);
    }

    #[test]
    fn the_manifest_keeps_its_format() {
        assert_round_trip::<EnvelopeManifest>("handover");
    }
}
