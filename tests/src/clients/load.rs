//! Producers that send points and track exactly which points the receiver has confirmed.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clients::stomp::{Stomp, TO_A_QUEUE};
use crate::points::Points;
use crate::wait::{until, when};

/// How long a producer waits for a response.
const ANSWER_LIMIT: Duration = Duration::from_secs(120);
const LINES_PER_WRITE: usize = 500;
/// How long a client with a failover list keeps trying.
const FAILOVER_LIMIT: Duration = Duration::from_secs(300);

/// Sends these points in Graphite's plaintext, half-closes, and waits for the receiver's FIN. That is the
/// receipt for all of them.
///
/// # Errors
/// If there is no receipt. The receiver may have accepted any of the points, or none.
pub fn plaintext(to: SocketAddr, points: &Points, numbers: Range<usize>) -> io::Result<()> {
    let mut stream = TcpStream::connect(to)?;
    stream.set_read_timeout(Some(ANSWER_LIMIT))?;
    stream.set_write_timeout(Some(ANSWER_LIMIT))?;
    for part in parts(numbers, LINES_PER_WRITE) {
        stream.write_all(points.lines(part).as_bytes())?;
    }
    stream.shutdown(Shutdown::Write)?;
    match stream.read(&mut [0; 64])? {
        0 => Ok(()),
        _ => Err(io::Error::other("a plaintext receiver answered by bytes")),
    }
}

/// Sends all points like [`plaintext`] while `fault` runs. The last quarter is held back until `fault` returns, so some
/// points follow the fault regardless of machine speed.
///
/// # Errors
/// If a part has no receipt.
pub fn plaintext_across(to: SocketAddr, points: &Points, fault: impl FnOnce()) -> io::Result<()> {
    let last_quarter = points.count() / 4 * 3;
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| plaintext(to, points, 0..last_quarter));
        fault();
        producer.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;
    plaintext(to, points, last_quarter..points.count())
}

/// A STOMP producer that pipelines: many SENDs are in flight, each with its own receipt.
#[derive(Debug, Clone)]
pub struct StompLoad {
    /// The destination of the SENDs.
    pub destination: String,
    /// Lines in a SEND.
    pub lines_per_send: usize,
    /// The maximum number of SENDs in flight without a receipt.
    pub window: usize,
}

/// The points that have a receipt.
#[derive(Debug, Default)]
pub struct Receipted {
    /// Their numbers, in the order of the receipts.
    pub ranges: Vec<Range<usize>>,
    /// The error that ended the session. `None` if every point was sent and has its receipt.
    pub broken: Option<io::Error>,
}

impl Receipted {
    /// The numbers of all points that have a receipt.
    pub fn numbers(&self) -> impl Iterator<Item = usize> + '_ {
        self.ranges.iter().cloned().flatten()
    }
}

impl StompLoad {
    /// Sends these points over one session until all have a receipt, or until the session breaks. `progress`
    /// grows by the points that get a receipt.
    pub fn run(
        &self,
        session: io::Result<Stomp>,
        points: &Points,
        numbers: Range<usize>,
        progress: &AtomicUsize,
    ) -> Receipted {
        let mut receipted = Receipted::default();
        let sent = session.and_then(|session| self.send(session, points, numbers, progress, &mut receipted));
        receipted.broken = sent.err();
        receipted
    }

    /// Sends the points with client-side failover. After each failed session, it moves to the next of `addresses` and
    /// resends unacknowledged points, until all are acknowledged. Returns the number of failovers.
    pub fn run_over(
        &self,
        addresses: &[SocketAddr],
        points: &Points,
        numbers: Range<usize>,
        progress: &AtomicUsize,
    ) -> usize {
        let (mut next, mut losses) = (numbers.start, 0);
        until(FAILOVER_LIMIT, "a receipt for every point", || {
            let session = Stomp::connect(addresses[losses % addresses.len()], &[]);
            let mut receipted = self.run(session, points, next..numbers.end, progress);
            receipted.ranges.sort_unstable_by_key(|range| range.start);
            for range in &receipted.ranges {
                // The points after a gap are sent again, even if they have a receipt.
                if range.start == next {
                    next = range.end;
                }
            }
            let done = next == numbers.end;
            losses += usize::from(!done);
            when(done, format!("{next} of {}: {:?}", numbers.end, receipted.broken))
        });
        losses
    }

    fn send(
        &self,
        mut session: Stomp,
        points: &Points,
        numbers: Range<usize>,
        progress: &AtomicUsize,
        receipted: &mut Receipted,
    ) -> io::Result<()> {
        let mut open = VecDeque::new();
        for part in parts(numbers, self.lines_per_send) {
            if open.len() >= self.window {
                take_receipt(&mut session, &mut open, progress, receipted)?;
            }
            let id = format!("{}-{}", part.start, part.end);
            let destination = ("destination", self.destination.as_str());
            let headers = [destination, TO_A_QUEUE, ("persistent", "true"), ("receipt", &id)];
            session.write("SEND", &headers, points.lines(part.clone()).as_bytes())?;
            open.push_back((id, part));
        }
        while !open.is_empty() {
            take_receipt(&mut session, &mut open, progress, receipted)?;
        }
        session.disconnect()
    }
}

fn take_receipt(
    session: &mut Stomp,
    open: &mut VecDeque<(String, Range<usize>)>,
    progress: &AtomicUsize,
    receipted: &mut Receipted,
) -> io::Result<()> {
    let id = session.read_receipt()?;
    let place = open.iter().position(|(expected, _)| *expected == id);
    let unknown = || io::Error::other(format!("a receipt for {id}, which is not open"));
    let (_, part) = place.and_then(|place| open.remove(place)).ok_or_else(unknown)?;
    progress.fetch_add(part.len(), Ordering::SeqCst);
    receipted.ranges.push(part);
    Ok(())
}

fn parts(numbers: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = numbers.end;
    numbers.step_by(size).map(move |start| start..end.min(start + size))
}

/// Sends Graphite lines over TCP, and waits until they are on disk.
pub fn send(to: SocketAddr, lines: &str) {
    let mut stream = TcpStream::connect(to).unwrap();
    stream.write_all(lines.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}
