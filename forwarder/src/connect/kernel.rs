//! Queries the kernel for the state of a TCP connection, independent of its payload. This is the only unsafe code in
//! this crate.

use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::sync::OnceLock;
use std::time::Duration;

use socket2::{Domain, SockRef, Socket, Type};

/// A socket option from linux/tcp.h.
const TCP_RTO_MAX_MS: libc::c_int = 44;

/// The state of a connection at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct TcpState {
    /// The bytes that the peer's kernel has acknowledged.
    pub acknowledged_bytes: u64,
    /// The bytes in the send queue that the peer has not acknowledged. Our FIN counts as one byte.
    pub unacknowledged_bytes: u64,
    /// The bytes received from the peer.
    pub received_bytes: u64,
    /// Whether the peer's receive window is open.
    pub is_window_open: bool,
    /// The number of unacknowledged keepalive or zero window probes.
    pub unacknowledged_probes: u8,
    /// The time since the peer's kernel acknowledged anything, even a probe, or sent data.
    pub since_acknowledged: Duration,
    /// The time since data was last sent.
    pub since_sent: Duration,
    /// The smoothed round-trip time.
    pub round_trip: Duration,
    /// The lowest round-trip time of the last minutes, which includes little or no queueing.
    pub min_round_trip: Duration,
    /// The retransmission timeout. It doubles with each unanswered retransmission, except for the first six if few
    /// segments are in flight.
    pub retransmission_timeout: Duration,
    /// The number of retransmission timeouts since the peer last acknowledged new data.
    pub unanswered_retransmissions: u8,
    /// The payload bytes sent, including retransmissions.
    pub sent_bytes: u64,
    /// All packets sent, including those without data.
    pub sent_packets: u32,
    /// All packets received.
    pub received_packets: u32,
    /// The data segments sent, including retransmissions.
    pub sent_segments: u32,
    /// The retransmissions among them.
    pub retransmitted_segments: u32,
    /// The segments that arrived after a gap in the peer's data.
    pub out_of_order_segments: u32,
    /// Whether the congestion control is BBR, which tolerates packet loss. Only known after a retransmission.
    pub has_bbr: bool,
}

impl TcpState {
    /// Whether the peer's kernel has acknowledged any data. Our SYN counts as one byte.
    pub(crate) fn has_delivered_data(&self) -> bool {
        self.acknowledged_bytes > 1
    }

    pub(crate) fn from_socket(socket: &impl AsFd) -> io::Result<Self> {
        let info = query_tcp_info(socket)?;
        let ms_since_received = info.tcpi_last_ack_recv.min(info.tcpi_last_data_recv);
        let unacknowledged_bytes = match query_unacknowledged_bytes(socket) {
            Err(_) if is_send_queue_hidden() => 0,
            result => result?,
        };

        Ok(Self {
            acknowledged_bytes: info.tcpi_bytes_acked,
            unacknowledged_bytes,
            received_bytes: info.tcpi_bytes_received,
            // Linux reports the window since version 5.4.
            is_window_open: info.tcpi_unacked > 0 || info.tcpi_snd_wnd >= info.tcpi_snd_mss,
            unacknowledged_probes: info.tcpi_probes,
            since_acknowledged: Duration::from_millis(ms_since_received.into()),
            since_sent: Duration::from_millis(info.tcpi_last_data_sent.into()),
            round_trip: Duration::from_micros(info.tcpi_rtt.into()),
            min_round_trip: Duration::from_micros(info.tcpi_min_rtt.min(info.tcpi_rtt).into()),
            retransmission_timeout: Duration::from_micros(info.tcpi_rto.into()),
            unanswered_retransmissions: info.tcpi_retransmits,
            sent_bytes: info.tcpi_bytes_sent,
            sent_packets: info.tcpi_segs_out,
            received_packets: info.tcpi_segs_in,
            sent_segments: info.tcpi_data_segs_out,
            retransmitted_segments: info.tcpi_total_retrans,
            out_of_order_segments: info.tcpi_rcv_ooopack,
            has_bbr: info.tcpi_total_retrans > 0 && has_bbr(socket),
        })
    }
}

/// Whether the kernel does not reveal its send queues, like gVisor. [`TcpState::unacknowledged_bytes`] is then always 0.
pub fn is_send_queue_hidden() -> bool {
    static IS_HIDDEN: OnceLock<bool> = OnceLock::new();
    if let Some(&is_hidden) = IS_HIDDEN.get() {
        return is_hidden;
    }

    let Ok(socket) = Socket::new(Domain::IPV4, Type::STREAM, None) else {
        return false;
    };
    let result = query_unacknowledged_bytes(&socket);
    *IS_HIDDEN.get_or_init(|| result.is_err_and(|error| error.raw_os_error() == Some(libc::ENOPROTOOPT)))
}

fn has_bbr(socket: &impl AsFd) -> bool {
    SockRef::from(socket)
        .tcp_congestion()
        .is_ok_and(|name| name.starts_with(b"bbr"))
}

fn query_tcp_info(socket: &impl AsFd) -> io::Result<libc::tcp_info> {
    let mut length = libc::socklen_t::try_from(size_of::<libc::tcp_info>()).map_err(io::Error::other)?;
    let socket = socket.as_fd().as_raw_fd();

    #[expect(
        unsafe_code,
        reason = "no crate wraps TCP_INFO; the struct has only integers, and the kernel writes at most `length` bytes"
    )]
    let (result, info) = unsafe {
        let mut info: libc::tcp_info = std::mem::zeroed();
        let result = libc::getsockopt(
            socket,
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            (&raw mut info).cast(),
            &raw mut length,
        );
        (result, info)
    };

    if result == -1 {
        return Err(io::Error::last_os_error());
    }
    Ok(info)
}

/// Caps the interval between retransmissions and between zero window probes. Linux before 6.15 rejects this option and
/// keeps its two-minute cap.
pub(super) fn set_max_probe_interval(socket: &impl AsFd, interval: Duration) {
    let socket = socket.as_fd().as_raw_fd();
    let ms = i32::try_from(interval.as_millis()).unwrap_or(i32::MAX);
    #[expect(unsafe_code, reason = "no crate wraps TCP_RTO_MAX_MS; the kernel reads the four bytes of `ms`")]
    unsafe {
        libc::setsockopt(socket, libc::IPPROTO_TCP, TCP_RTO_MAX_MS, (&raw const ms).cast(), 4);
    }
}

/// Number of bytes that were handed to the kernel and that the peer's kernel has not acknowledged. Our FIN
/// counts as one byte (tcp(7), `SIOCOUTQ`).
fn query_unacknowledged_bytes(socket: &impl AsFd) -> io::Result<u64> {
    let mut bytes: libc::c_int = 0;
    // SIOCOUTQ is TIOCOUTQ by another name (linux/sockios.h); libc only has the latter everywhere.
    #[expect(
        unsafe_code,
        reason = "no crate wraps SIOCOUTQ; the descriptor is borrowed, so it is open, and the \
                  kernel writes one int through a pointer to one"
    )]
    let result = unsafe { libc::ioctl(socket.as_fd().as_raw_fd(), libc::TIOCOUTQ, &raw mut bytes) };

    if result == -1 {
        return Err(io::Error::last_os_error());
    }
    u64::try_from(bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn unacknowledged_bytes_are_counted_until_the_peer_reads_them() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let mut sender = TcpStream::connect(listener.local_addr().expect("address")).expect("connect");
        let (mut reader, _) = listener.accept().expect("accept");
        sender.set_nonblocking(true).expect("nonblocking");
        assert_eq!(query_unacknowledged_bytes(&sender).expect("ask"), 0);

        let mut written = 0;
        while let Ok(bytes) = sender.write(&[b'x'; 65536]) {
            written += bytes;
        }
        assert!(query_unacknowledged_bytes(&sender).expect("ask") > 0);

        sender.shutdown(std::net::Shutdown::Write).expect("half-close");
        let mut text = Vec::new();
        reader.read_to_end(&mut text).expect("read");
        assert_eq!(text.len(), written);
        drop(reader);

        // The reader has read our FIN; only its acknowledgement may still be in flight.
        sender.set_nonblocking(false).expect("blocking");
        assert_eq!(sender.read(&mut [0]).expect("the answering FIN"), 0);
        assert_eq!(query_unacknowledged_bytes(&sender).expect("ask"), 0);
    }

    #[test]
    fn a_socket_that_is_not_tcp_is_an_error_or_a_number_never_a_panic() {
        let file = std::fs::File::open("/dev/null").expect("open");
        assert!(query_unacknowledged_bytes(&file).is_err());
    }
}
