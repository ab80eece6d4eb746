//! One connection to a Graphite, from its first lease to the FIN that confirms all its leases.
//!
//! It writes, half-closes, and judges the answer. It does not know the pool, which decides which leases the
//! connection carries and when it is half-closed.
//!
//! A FIN says that the process has read every byte only if three things hold. Our half-close had succeeded
//! before. None of our bytes is unacknowledged. The socket has no error, because a process that closes before
//! it has read everything may send an RST after its FIN. Any other end of the connection is a loss. One
//! connection cannot tell whether the process was about to end, so the pool finds that out.

use std::collections::VecDeque;
use std::io;
use std::mem::MaybeUninit;
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::Instant;

use super::endpoints::EndpointId;
use super::limits::QUICK_PART;
use super::line;
use super::load::Load;
use super::portion::Portion;
use super::travel::Travel;
use crate::batch::{DecodeError, Lease};
use crate::dial::kernel::{TcpState, unacknowledged_bytes};
use crate::dial::path::VANISHED_AFTER;
use crate::duration::Rounded;

/// The connection decodes another lease while fewer bytes than this wait to be written.
const TEXT_BYTES: usize = 64 * 1024;
/// The shortest and the longest time between two checks of how much the peer's kernel has acknowledged.
const LOOK_AFTER: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(100)];

/// Why the leases of a connection are not confirmed.
#[derive(Debug, thiserror::Error)]
pub(super) enum LossReason {
    /// The process has ended, or it closes connections on lines that it dislikes.
    #[error("closed by Graphite before our half-close; a port for pickles always does that")]
    ClosedEarly,
    /// Graphite sent a FIN before our last bytes had arrived, so the FIN is not an answer to them.
    #[error("closed by Graphite with {0} bytes on their way")]
    ClosedUnread(u64),
    /// Graphite's line protocol has no answers, so the peer is not Graphite.
    #[error("it answers with data, so it is not a Graphite line receiver; check host and port")]
    TalksBack,
    /// A reset, or another error of the socket.
    #[error("{0}")]
    Broken(#[from] io::Error),
    /// Graphite answered with a FIN, but nothing shows that it was not about to end.
    #[error("Graphite answered the half-close, but no other connection shows that it still runs")]
    Unwitnessed,
    /// The answer may be that of a proxy whose Graphite is gone.
    #[error("the half-close was answered, but perhaps by a proxy that cannot reach its Graphite")]
    Proxy,
    /// Graphite answered with a FIN, but late. A timeout may have closed a connection that nobody read.
    #[error("Graphite answered the half-close only after {}, which may be a timeout", Rounded(*.0))]
    Late(Duration),
    /// The connection is open, but no receipt came.
    #[error("no receipt within {}", Rounded(*.0))]
    Silent(Duration),
    /// The far host acknowledges nothing.
    #[error("the host is silent for {}", Rounded(VANISHED_AFTER))]
    Vanished,
}

impl LossReason {
    /// Whether no batch can be the cause: Graphite is slow or ends, or the network has failed.
    pub(super) fn is_blameless(&self) -> bool {
        use io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
        match self {
            Self::Broken(error) => matches!(error.kind(), TimedOut | HostUnreachable | NetworkUnreachable),
            Self::ClosedEarly | Self::ClosedUnread(_) | Self::TalksBack => false,
            Self::Silent(_) | Self::Late(_) | Self::Unwitnessed | Self::Proxy | Self::Vanished => true,
        }
    }
}

/// A lease that no connection has taken yet.
pub(super) struct WaitingLease {
    pub(super) lease: Lease,
    pub(super) since: Instant,
    /// The most leases that its connection may carry.
    pub(super) together_max: usize,
    /// Graphite has answered for so many bytes of its lines, in earlier pieces.
    pub(super) confirmed_bytes: usize,
}

/// A lease on this connection, and the offset at which its last byte ends.
pub(super) struct SentLease {
    pub(super) lease: Lease,
    /// The place in its lines at which this connection begins.
    pub(super) confirmed_bytes: usize,
    /// The place in its lines at which the next piece begins, if there is one.
    pub(super) rest_at: Option<usize>,
    end: u64,
    since: Instant,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Takes leases.
    Open,
    /// Takes no more leases, and half-closes once everything is written.
    Closing,
    /// Waits for the FIN.
    HalfClosed,
}

/// An open connection and the leases that it carries.
pub(super) struct Connection {
    stream: TcpStream,
    endpoint: EndpointId,
    /// `None` if the connection was gone at once.
    address: Option<SocketAddr>,
    opened_at: Instant,
    phase: Phase,
    half_closed_at: Option<Instant>,
    text: Vec<u8>,
    text_sent: usize,
    written: u64,
    begun: u64,
    carried: VecDeque<SentLease>,
    load: Load,
    /// The most leases that it may carry.
    leases_max: usize,
    look_at: Instant,
    look_after: Duration,
    travel: Travel,
    /// The bytes of its leases that are in other pieces.
    left_out: usize,
}

impl Connection {
    pub(super) fn new(stream: TcpStream, endpoint: EndpointId, now: Instant) -> Self {
        Self {
            address: stream.peer_addr().ok(),
            stream,
            endpoint,
            opened_at: now,
            phase: Phase::Open,
            half_closed_at: None,
            text: Vec::new(),
            text_sent: 0,
            written: 0,
            begun: 0,
            carried: VecDeque::new(),
            load: Load::default(),
            leases_max: usize::MAX,
            look_at: now,
            look_after: LOOK_AFTER[0],
            travel: Travel::new(now),
            left_out: 0,
        }
    }

    pub(super) fn endpoint(&self) -> EndpointId {
        self.endpoint
    }

    pub(super) fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    pub(super) fn opened_at(&self) -> Instant {
        self.opened_at
    }

    /// The unconfirmed leases.
    pub(super) fn load(&self) -> Load {
        self.load
    }

    /// The same without the pieces that other connections carry.
    pub(super) fn own_load(&self) -> Load {
        Load { bytes: self.load.bytes.saturating_sub(self.left_out), ..self.load }
    }

    /// Whether its last lease has another piece.
    pub(super) fn leaves_a_rest(&self) -> bool {
        self.carried.back().is_some_and(|carried| carried.rest_at.is_some())
    }

    /// Bytes handed to the kernel so far.
    pub(super) fn written_bytes(&self) -> u64 {
        self.written
    }

    /// When the oldest unconfirmed lease was added.
    pub(super) fn oldest(&self) -> Option<Instant> {
        self.carried.front().map(|carried| carried.since)
    }

    /// Since when a lease waits for its receipt while no bytes arrive at Graphite's host.
    pub(super) fn silent_since(&self) -> Option<Instant> {
        Some(self.oldest()?.max(self.travel.moved_at()))
    }

    /// Whether one of its leases allows no more beside it.
    pub(super) fn is_full(&self) -> bool {
        self.load.leases >= self.leases_max
    }

    /// Whether it carries a lease that must have the connection for itself.
    pub(super) fn is_alone(&self) -> bool {
        self.leases_max == 1 && self.load.leases == 1
    }

    /// Whether bytes wait for room in the socket.
    pub(super) fn is_writing(&self) -> bool {
        self.text_sent < self.text.len()
    }

    /// Whether it takes another lease.
    pub(super) fn takes_more(&self) -> bool {
        self.phase == Phase::Open && !self.is_full() && self.text.len() < TEXT_BYTES
    }

    /// Decodes the lease and queues its lines behind the earlier ones. [`Self::poll`] writes them. Returns these lines. If the
    /// lease does not decode, it is returned and nothing of it is written.
    pub(super) fn carry(
        &mut self,
        WaitingLease { mut lease, together_max, confirmed_bytes, .. }: WaitingLease,
        portion: Portion,
        now: Instant,
    ) -> Result<&[u8], Box<(Lease, DecodeError)>> {
        let text_before = self.text.len();
        if let Err(error) = lease.batch().append_lines(&mut self.text) {
            self.text.truncate(text_before);
            return Err(Box::new((lease, error)));
        }
        let all = self.text.len() - text_before;
        self.text.drain(text_before..text_before + confirmed_bytes.min(all));
        let piece = portion.piece_of(&self.text[text_before..]);
        self.text.truncate(text_before + piece);
        self.left_out += all - piece;
        let rest_at = Some(confirmed_bytes + piece).filter(|&at| at < all);
        line::rewrite(&mut self.text, text_before);
        self.begun += (self.text.len() - text_before) as u64;
        lease.forget_plain();
        self.load.add(&lease);
        let others_allow = if self.carried.is_empty() { usize::MAX } else { self.leases_max };
        self.leases_max = others_allow.min(together_max);
        self.look_at = now;
        self.look_after = LOOK_AFTER[0];
        self.carried.push_back(SentLease { lease, confirmed_bytes, rest_at, end: self.begun, since: now });
        Ok(&self.text[text_before..])
    }

    /// Whether the connection has waited for its FIN for `limit`.
    pub(super) fn waits_for(&self, limit: Duration, now: Instant) -> bool {
        self.half_closed_at.is_some_and(|at| now >= at + limit)
    }

    /// When the half-close reached Graphite's host, at the earliest.
    pub(super) fn asked_at(&self) -> Option<Instant> {
        Some(self.half_closed_at? + self.travel.half_close_delay())
    }

    /// From when on an answer is late. A timeout may fall into the long life of a connection over a slow path. So Graphite must then
    /// answer quickly once it has the half-close.
    pub(super) fn late_at(&self, within: Duration) -> Option<Instant> {
        Some((self.half_closed_at? + within).max(self.asked_at()? + within / QUICK_PART))
    }

    pub(super) fn is_late(&self, within: Duration, now: Instant) -> bool {
        self.late_at(within).is_some_and(|at| now >= at)
    }

    /// Whether there is little hope for an answer in time.
    pub(super) fn hangs(&self, within: Duration, now: Instant) -> bool {
        self.is_late(within, now) || self.waits_for(within, now) && self.travel.is_stuck()
    }

    /// When bytes last arrived, if the path is congested.
    pub(super) fn crept_at(&self) -> Option<Instant> {
        let arrived = self.carried.partition_point(|carried| carried.end <= self.travel.arrived());
        self.travel.crept_at(self.carried.get(arrived)?.since)
    }

    /// When [`Self::poll`] looks again how far the bytes have come.
    pub(super) fn follow_at(&self) -> Option<Instant> {
        self.travel.look_at(self.sent_bytes())
    }

    fn sent_bytes(&self) -> u64 {
        self.written + u64::from(self.phase == Phase::HalfClosed)
    }

    fn follow_bytes(&mut self, now: Instant) -> Result<(), LossReason> {
        if self.follow_at().is_none_or(|at| now < at) {
            return Ok(());
        }
        // If the kernel does not tell, the bytes count as arrived, and the deadlines count all the time.
        let state = TcpState::of(&self.stream).unwrap_or_default();
        self.travel.note(&state, self.sent_bytes(), self.half_closed_at, now);
        if state.has_vanished() { Err(LossReason::Vanished) } else { Ok(()) }
    }

    /// Whether the connection waits for the FIN.
    #[cfg(test)]
    pub(super) fn is_half_closed(&self) -> bool {
        self.phase == Phase::HalfClosed
    }

    /// Checks the socket itself, because the runtime may not know yet that the connection has ended.
    pub(super) fn look(&self) -> Result<(), LossReason> {
        match SockRef::from(&self.stream).peek(&mut [MaybeUninit::uninit()]) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(()),
            Err(error) => Err(LossReason::Broken(error)),
            Ok(0) => Err(LossReason::ClosedEarly),
            Ok(_) => Err(LossReason::TalksBack),
        }
    }

    /// Takes no more leases, half-closes once everything is written, and waits for the FIN.
    pub(super) fn close(mut self) -> Self {
        self.phase = Phase::Closing;
        self
    }

    /// All leases, in the order in which they were written.
    pub(super) fn into_leases(self) -> impl Iterator<Item = SentLease> {
        self.carried.into_iter()
    }

    /// Writes and reads. Ready with `Ok` when Graphite has read every byte. Ready with `Err` when the
    /// connection is lost. Pending while it is open.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<Result<(), LossReason>> {
        let end = self.poll_socket(cx);
        if end.is_pending() {
            self.follow_bytes(now)?;
        }
        end
    }

    fn poll_socket(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LossReason>> {
        if let Poll::Ready(end) = self.poll_fin(cx) {
            return Poll::Ready(end);
        }
        ready!(self.poll_write(cx))?;
        if self.phase == Phase::Closing {
            self.half_close()?;
            // The connection now waits for its FIN. It decodes nothing more, so it needs no buffer.
            self.text = Vec::new();
            return self.poll_fin(cx);
        }
        Poll::Pending
    }

    /// Ready when the peer has sent a FIN or data, or when the socket has an error.
    fn poll_fin(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LossReason>> {
        let mut byte = [0];
        let mut answer = ReadBuf::new(&mut byte);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut answer))?;
        Poll::Ready(if !answer.filled().is_empty() {
            Err(LossReason::TalksBack)
        } else if self.phase != Phase::HalfClosed {
            Err(LossReason::ClosedEarly)
        } else {
            self.judge_fin()
        })
    }

    /// Decides whether a FIN after our half-close says that everything was read.
    fn judge_fin(&self) -> Result<(), LossReason> {
        let unacknowledged = unacknowledged_bytes(&self.stream)?;
        if let Some(error) = self.stream.take_error()? {
            return Err(LossReason::Broken(error));
        }
        if unacknowledged > 0 {
            return Err(LossReason::ClosedUnread(unacknowledged));
        }
        Ok(())
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), LossReason>> {
        while self.is_writing() {
            let rest = &self.text[self.text_sent..];
            let bytes = ready!(Pin::new(&mut self.stream).poll_write(cx, rest))?;
            if bytes == 0 {
                return Poll::Ready(Err(LossReason::Broken(io::ErrorKind::WriteZero.into())));
            }
            self.text_sent += bytes;
            self.written += bytes as u64;
        }
        self.text.clear();
        self.text_sent = 0;
        Poll::Ready(Ok(()))
    }

    /// Half-closes the socket without tokio, whose `shutdown` turns ENOTCONN into success. Here it is a loss.
    fn half_close(&mut self) -> Result<(), LossReason> {
        self.look()?;
        SockRef::from(&self.stream).shutdown(Shutdown::Write)?;
        self.phase = Phase::HalfClosed;
        self.half_closed_at = Some(Instant::now());
        Ok(())
    }

    /// Gets the receipts of `confirm: kernel`: takes out the leases whose last byte the peer's kernel has
    /// acknowledged. Checks only from time to time, and less often while nothing moves.
    pub(super) fn take_acknowledged(&mut self, now: Instant) -> Result<Vec<Lease>, LossReason> {
        if self.carried.is_empty() || now < self.look_at {
            return Ok(Vec::new());
        }
        let unacknowledged = unacknowledged_bytes(&self.stream)?;
        if let Some(error) = self.stream.take_error()? {
            return Err(LossReason::Broken(error));
        }
        let acknowledged = self.written.saturating_sub(unacknowledged);
        let mut leases = Vec::new();
        let count = self.carried.partition_point(|carried| carried.end <= acknowledged);
        for carried in self.carried.drain(..count) {
            self.load.remove(&carried.lease);
            leases.push(carried.lease);
        }
        self.look_after =
            if leases.is_empty() { LOOK_AFTER[1].min(self.look_after * 2) } else { LOOK_AFTER[0] };
        self.look_at = now + self.look_after;
        Ok(leases)
    }

    /// When [`Self::take_acknowledged`] checks again.
    pub(super) fn next_look(&self) -> Option<Instant> {
        (!self.carried.is_empty()).then_some(self.look_at)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::io::{Read, Write};
    use std::net::{TcpListener, TcpStream as StdStream};

    use tokio::io::Interest;

    use super::super::endpoints::Endpoints;
    use super::*;

    /// A connection without leases, and its far end.
    async fn pair() -> (Connection, StdStream) {
        let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
        let address = listener.local_addr().expect("address");
        let near = TcpStream::connect(address).await.expect("connect");
        let (far, _) = listener.accept().expect("accept");
        let endpoint = topology::model::Endpoint { host: String::new(), port: 0 };
        let (id, _) = Endpoints::new(vec![endpoint]).pick(Instant::now(), None, |_| 0).expect("one");
        (Connection::new(near, id, Instant::now()), far)
    }

    /// Writes `text`, half-closes the connection, and returns how it ends.
    async fn end(connection: Connection, text: &[u8]) -> Result<(), LossReason> {
        let mut connection = connection.close();
        connection.text.extend_from_slice(text);
        poll_fn(|cx| connection.poll_socket(cx)).await
    }

    fn reset(far: StdStream) {
        let linger = SockRef::from(&far).set_linger(Some(Duration::ZERO));
        linger.expect("linger");
    }

    /// Waits until the socket itself knows of the end. The runtime may not know yet.
    fn wait_for_end(connection: &Connection) {
        let socket = SockRef::from(&connection.stream);
        socket.set_nonblocking(false).expect("blocking");
        drop(socket.peek(&mut [MaybeUninit::uninit()]));
        socket.set_nonblocking(true).expect("nonblocking");
    }

    #[tokio::test]
    async fn a_fin_after_the_half_close_confirms() {
        let (connection, mut far) = pair().await;
        let reads = std::thread::spawn(move || {
            let mut text = String::new();
            far.read_to_string(&mut text).map(|_| text)
        });
        end(connection, b"a 1 2\n").await.expect("a receipt");
        assert_eq!(reads.join().expect("join").expect("read"), "a 1 2\n");
    }

    #[tokio::test]
    async fn a_refused_half_close_is_a_loss() {
        let (mut connection, far) = pair().await;
        reset(far);
        // Clears the socket's error, so that only the half-close can notice the reset.
        wait_for_end(&connection);
        drop(connection.stream.take_error());
        let socket = SockRef::from(&connection.stream);
        let refused = socket.shutdown(Shutdown::Write).expect_err("refused");
        assert_eq!(refused.kind(), io::ErrorKind::NotConnected);
        let loss = connection.half_close().expect_err("a loss");
        assert!(connection.phase != Phase::HalfClosed, "{loss}");
    }

    #[tokio::test]
    async fn a_fin_that_was_not_read_yet_prevents_the_half_close() {
        let (mut connection, far) = pair().await;
        drop(far);
        wait_for_end(&connection);
        let loss = connection.half_close().expect_err("a loss");
        assert!(matches!(loss, LossReason::ClosedEarly), "{loss}");
        assert_eq!(connection.phase, Phase::Open);
    }

    /// Writes more than the sockets hold, and then half-closes.
    async fn half_close_with_bytes_on_their_way(connection: &mut Connection) {
        connection.stream.writable().await.expect("writable");
        while connection.stream.try_write(&[b'x'; 65536]).is_ok() {}
        assert!(unacknowledged_bytes(&connection.stream).expect("ask") > 0);
        connection.half_close().expect("half-closed");
    }

    #[tokio::test]
    async fn a_fin_before_all_our_bytes_are_acknowledged_is_a_loss() {
        let (mut connection, far) = pair().await;
        half_close_with_bytes_on_their_way(&mut connection).await;
        far.shutdown(Shutdown::Write).expect("a FIN");
        let loss = poll_fn(|cx| connection.poll_socket(cx)).await.expect_err("a loss");
        assert!(matches!(loss, LossReason::ClosedUnread(unread) if unread > 0), "{loss}");
    }

    #[tokio::test]
    async fn a_fin_that_a_reset_follows_is_a_loss() {
        let (mut connection, far) = pair().await;
        half_close_with_bytes_on_their_way(&mut connection).await;
        far.shutdown(Shutdown::Write).expect("a FIN");
        wait_for_end(&connection);
        reset(far);
        connection.stream.ready(Interest::ERROR).await.expect("the reset");
        let loss = poll_fn(|cx| connection.poll_socket(cx)).await.expect_err("a loss");
        assert!(matches!(loss, LossReason::Broken(_)), "{loss}");
    }

    #[tokio::test]
    async fn data_after_the_half_close_is_a_loss() {
        let (connection, mut far) = pair().await;
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").expect("write");
        let loss = end(connection, b"a 1 2\n").await.expect_err("a loss");
        assert!(matches!(loss, LossReason::TalksBack), "{loss}");
    }
}
