//! The UDP listener. A datagram contains one or more lines. UDP is best effort, with no receipt and no backpressure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::time::Duration;

use forwarder::Clock;
use futures_util::future::OptionFuture;
use line::datagrams::Datagrams;
use line::{Checked, Input, Sender};
use spool::DropReason;
use tokio::net::UdpSocket;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::ingest::intake::{DEFAULT_QUEUE, Intake};
use crate::inputs::graphite::udp_drops::SocketDrops;
use crate::inputs::graphite::{STOP_QUIET, STOP_READING, grace_is_over};

/// The maximum size of a UDP datagram.
const DATAGRAM_BYTES_MAX: usize = 65_535;
/// How often the listener checks how many datagrams the kernel dropped.
const DROPS_INTERVAL: Duration = Duration::from_secs(10);

/// Ingests datagrams until `stop`, then empties the socket buffer. The last line of a datagram needs no LF. Metrics
/// that arrive while the spool is full are dropped, and the kernel drops datagrams when the socket buffer overflows.
/// Both are recorded as losses.
pub(crate) async fn serve_udp(socket: UdpSocket, intake: Intake, clock: Clock, stop: CancellationToken) {
    let sender_address = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let reader = DatagramReader {
        intake,
        clock,
        from: sender(sender_address),
        sender_address,
        datagrams: Datagrams::default(),
        checked: Checked::default(),
    };

    tokio::select! {
        () = reader.run(&socket, &stop) => {}
        () = grace_is_over(&stop) => {}
    }
}

struct DatagramReader {
    intake: Intake,
    clock: Clock,
    /// The sender of the latest datagram.
    from: Sender,
    sender_address: IpAddr,
    datagrams: Datagrams,
    checked: Checked,
}

impl DatagramReader {
    async fn run(mut self, socket: &UdpSocket, stop: &CancellationToken) {
        let mut datagram = vec![0; DATAGRAM_BYTES_MAX];
        let mut kernel_drops = SocketDrops::of(socket);
        let mut drop_checks = interval(DROPS_INTERVAL);
        drop_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let due_at = self.datagrams.due();
            tokio::select! {
                result = socket.recv_from(&mut datagram) => match result {
                    Ok((bytes, peer)) => self.take(&datagram[..bytes], peer).await,
                    // An ICMP error for another datagram, or a temporary memory shortage.
                    Err(error) => tracing::debug!(%error, "cannot receive a graphite datagram"),
                },
                Some(()) = OptionFuture::from(due_at.map(sleep_until)) => self.take_oldest().await,
                _ = drop_checks.tick() => self.intake.lose(DropReason::UdpBuffer, kernel_drops.take()),
                () = stop.cancelled() => break,
            }
        }

        // The agent is shutting down. Empty the socket buffer first.
        let deadline = Instant::now() + STOP_READING;
        while Instant::now() < deadline {
            let Ok(Ok((bytes, peer))) = timeout(STOP_QUIET, socket.recv_from(&mut datagram)).await else {
                break;
            };
            self.take(&datagram[..bytes], peer).await;
        }

        while self.datagrams.due().is_some() {
            self.take_oldest().await;
        }
        self.intake.lose(DropReason::UdpBuffer, kernel_drops.take());
    }

    async fn take(&mut self, datagram: &[u8], peer: SocketAddr) {
        if self.datagrams.is_full() {
            self.take_oldest().await;
        }

        self.datagrams.check(datagram, peer, self.clock.now_seconds(), &mut self.checked);
        self.hand_over(peer).await;
    }

    async fn take_oldest(&mut self) {
        if let Some(peer) = self.datagrams.check_oldest(&mut self.checked) {
            self.hand_over(peer).await;
        }
    }

    /// Passes the validated lines of `peer` to the intake, or drops them if the spool is full.
    async fn hand_over(&mut self, peer: SocketAddr) {
        if self.intake.full().has(DEFAULT_QUEUE) {
            self.intake.lose(DropReason::SpoolFull, self.checked.count());
            self.checked.clear();
            return;
        }
        if self.checked.is_empty() {
            return;
        }

        if self.sender_address != peer.ip() {
            self.sender_address = peer.ip();
            self.from = sender(peer.ip());
        }

        // UDP has no receipt, so do not wait for the commit.
        drop(self.intake.take(&self.from, DEFAULT_QUEUE, &mut self.checked).await);
    }
}

fn sender(address: IpAddr) -> Sender {
    Sender { input: Input::Udp, peer: address.to_canonical().to_string().into() }
}
