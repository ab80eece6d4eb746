//! The UDP listener. A datagram contains one or more lines. UDP is best effort, with no receipt and no backpressure.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::Duration;

use forwarder::Clock;
use futures_util::future::OptionFuture;
use line::datagrams::DatagramValidator;
use line::{InputKind, LineSenderIdentity, ValidatedLines};
use pipeline::ingest::{DEFAULT_QUEUE, Intake};
use spool::DropReason;
use tokio::net::UdpSocket;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use crate::graphite::handover::{SessionHandover, UdpProgress};
use crate::graphite::udp_drops::UdpDropCounter;
use crate::graphite::{SHUTDOWN_IDLE_TIMEOUT, SHUTDOWN_READ_TIMEOUT, wait_for_shutdown_deadline};

/// The maximum size of a UDP datagram.
const MAX_DATAGRAM_BYTES: usize = 65_535;
/// How often the listener checks how many datagrams the kernel dropped.
const DROP_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Ingests datagrams until `stop`, then empties the socket buffer. The last line of a datagram needs no LF. Metrics
/// that arrive while the spool is full are dropped, and the kernel drops datagrams when the socket buffer overflows.
/// Both are recorded as losses.
pub async fn serve_udp(
    socket: UdpSocket,
    intake: Intake,
    clock: Clock,
    handover: SessionHandover,
    stop: CancellationToken,
) {
    let UdpProgress { reported_drops, datagrams } = handover.take_udp().unwrap_or_default();
    let sender_address = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    let reader = UdpIngester {
        intake,
        clock,
        sender: udp_sender_identity(sender_address),
        sender_address,
        datagrams,
        kernel_drops: UdpDropCounter::new(&socket, reported_drops),
        lines: ValidatedLines::default(),
    };

    tokio::select! {
        () = reader.run(&socket, &handover, &stop) => {}
        () = wait_for_shutdown_deadline(&stop) => {}
    }
}

impl UdpProgress {
    /// The progress for a `socket` whose reader has crashed. Its earlier drops may have been reported already.
    pub fn after_crash(socket: impl AsFd) -> Self {
        let reported_drops = UdpDropCounter::new(socket, 0).take_new_drops();
        Self { reported_drops, datagrams: DatagramValidator::default() }
    }
}

struct UdpIngester {
    intake: Intake,
    clock: Clock,
    /// The sender of the latest datagram.
    sender: LineSenderIdentity,
    sender_address: IpAddr,
    datagrams: DatagramValidator,
    kernel_drops: UdpDropCounter,
    lines: ValidatedLines,
}

impl UdpIngester {
    async fn run(mut self, socket: &UdpSocket, handover: &SessionHandover, stop: &CancellationToken) {
        let mut datagram = vec![0; MAX_DATAGRAM_BYTES];
        let mut drop_checks = interval(DROP_CHECK_INTERVAL);
        drop_checks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            let due_at = self.datagrams.partial_line_deadline();
            tokio::select! {
                result = socket.recv_from(&mut datagram) => match result {
                    Ok((bytes, peer)) => self.on_datagram(&datagram[..bytes], peer).await,
                    // An ICMP error for another datagram, or a temporary memory shortage.
                    Err(error) => tracing::debug!(%error, "cannot receive a graphite datagram"),
                },
                Some(()) = OptionFuture::from(due_at.map(sleep_until)) => self.flush_oldest_tail().await,
                _ = drop_checks.tick() => self.record_kernel_drops(),
                () = stop.cancelled() => break,
            }
        }

        // The agent is shutting down. Empty the socket buffer first.
        let deadline = Instant::now() + SHUTDOWN_READ_TIMEOUT;
        while Instant::now() < deadline {
            let Ok(Ok((bytes, peer))) = timeout(SHUTDOWN_IDLE_TIMEOUT, socket.recv_from(&mut datagram)).await
            else {
                break;
            };
            self.on_datagram(&datagram[..bytes], peer).await;
        }

        self.record_kernel_drops();
        if handover.is_collecting() {
            let reported_drops = self.kernel_drops.last_total;
            handover.set_udp(UdpProgress { reported_drops, datagrams: self.datagrams });
            return;
        }

        while self.datagrams.partial_line_deadline().is_some() {
            self.flush_oldest_tail().await;
        }
    }

    fn record_kernel_drops(&mut self) {
        self.intake
            .record_loss(DropReason::UdpBuffer, self.kernel_drops.take_new_drops());
    }

    async fn on_datagram(&mut self, datagram: &[u8], peer: SocketAddr) {
        if self.datagrams.is_at_partial_line_limit() {
            self.flush_oldest_tail().await;
        }

        self.datagrams
            .validate(datagram, peer, self.clock.now_seconds(), &mut self.lines);
        self.ingest_or_drop_lines(peer).await;
    }

    async fn flush_oldest_tail(&mut self) {
        if let Some(peer) = self.datagrams.flush_oldest_tail(&mut self.lines) {
            self.ingest_or_drop_lines(peer).await;
        }
    }

    /// Passes the validated lines of `peer` to the intake, or drops them if the spool is full.
    async fn ingest_or_drop_lines(&mut self, peer: SocketAddr) {
        if self.intake.full_queues().is_queue_full(DEFAULT_QUEUE) {
            self.intake
                .record_loss(DropReason::SpoolFull, self.lines.valid_count());
            self.lines.clear();
            return;
        }
        if self.lines.is_empty() {
            return;
        }

        if self.sender_address != peer.ip() {
            self.sender_address = peer.ip();
            self.sender = udp_sender_identity(peer.ip());
        }

        // UDP has no receipt, so do not wait for the commit.
        drop(
            self.intake
                .accept_without_backpressure(&self.sender, DEFAULT_QUEUE, &mut self.lines)
                .await,
        );
    }
}

fn udp_sender_identity(address: IpAddr) -> LineSenderIdentity {
    LineSenderIdentity {
        input: InputKind::Udp,
        peer: address.to_canonical().to_string().into(),
    }
}
