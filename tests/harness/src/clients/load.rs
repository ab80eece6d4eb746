//! Producers that send points and track exactly which points the receiver has confirmed.

use std::collections::VecDeque;
use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clients::stomp::{ANYCAST_HEADER, StompConnection};
use crate::points::TestPoints;
use crate::wait::{ok_if, poll_until};

/// How long a producer waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);
const LINES_PER_WRITE: usize = 500;
/// How long a client with a failover list keeps trying.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(300);

/// Sends these points in Graphite's plaintext, half-closes, and waits for the receiver's FIN. That is the
/// receipt for all of them.
///
/// # Errors
/// If there is no receipt. The receiver may have accepted any of the points, or none.
pub fn send_plaintext(address: SocketAddr, points: &TestPoints, numbers: Range<usize>) -> io::Result<()> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;

    for chunk in split_range(numbers, LINES_PER_WRITE) {
        stream.write_all(points.lines(chunk).as_bytes())?;
    }

    stream.shutdown(Shutdown::Write)?;
    match stream.read(&mut [0; 64])? {
        0 => Ok(()),
        _ => Err(io::Error::other("a plaintext receiver answered by bytes")),
    }
}

/// Sends all points like [`send_plaintext`] while `fault` runs. The last quarter is held back until `fault` returns, so some
/// points follow the fault regardless of machine speed.
///
/// # Errors
/// If a part has no receipt.
pub fn send_plaintext_across_fault(
    address: SocketAddr,
    points: &TestPoints,
    fault: impl FnOnce(),
) -> io::Result<()> {
    let last_quarter = points.count() / 4 * 3;
    std::thread::scope(|scope| {
        let producer = scope.spawn(|| send_plaintext(address, points, 0..last_quarter));
        fault();
        producer
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })?;

    send_plaintext(address, points, last_quarter..points.count())
}

/// A STOMP producer that pipelines: many SENDs are in flight, each with its own receipt.
#[derive(Debug, Clone)]
pub struct StompLoadGenerator {
    /// The destination of the SENDs.
    pub destination: String,
    /// Lines in a SEND.
    pub lines_per_send: usize,
    /// The maximum number of SENDs in flight without a receipt.
    pub window: usize,
}

/// The points that have a receipt.
#[derive(Debug, Default)]
pub struct ConfirmedPoints {
    /// Their numbers, in the order of the receipts.
    pub ranges: Vec<Range<usize>>,
    /// The error that ended the session. `None` if every point was sent and has its receipt.
    pub error: Option<io::Error>,
}

impl ConfirmedPoints {
    /// The numbers of all points that have a receipt.
    pub fn numbers(&self) -> impl Iterator<Item = usize> + '_ {
        self.ranges.iter().cloned().flatten()
    }
}

impl StompLoadGenerator {
    /// Sends these points over one session until all have a receipt, or until the session breaks. `progress`
    /// grows by the points that get a receipt.
    pub fn run(
        &self,
        session: io::Result<StompConnection>,
        points: &TestPoints,
        numbers: Range<usize>,
        progress: &AtomicUsize,
    ) -> ConfirmedPoints {
        let mut outcome = ConfirmedPoints::default();
        let result = match session {
            Ok(session) => self.send(session, points, numbers, progress, &mut outcome),
            Err(error) => Err(error),
        };
        outcome.error = result.err();
        outcome
    }

    /// Sends the points with client-side failover. After each failed session, it moves to the next of `addresses` and
    /// resends unacknowledged points, until all are acknowledged. Returns the number of failovers.
    pub fn run_with_failover(
        &self,
        addresses: &[SocketAddr],
        points: &TestPoints,
        numbers: Range<usize>,
        progress: &AtomicUsize,
    ) -> usize {
        let mut next = numbers.start;
        let mut failovers = 0;

        poll_until(FAILOVER_TIMEOUT, "a receipt for every point", || {
            let session = StompConnection::connect(addresses[failovers % addresses.len()], &[]);
            let mut outcome = self.run(session, points, next..numbers.end, progress);

            // The points after a gap are sent again, even if they have a receipt.
            outcome.ranges.sort_unstable_by_key(|range| range.start);
            for range in &outcome.ranges {
                if range.start == next {
                    next = range.end;
                }
            }

            let is_done = next == numbers.end;
            if !is_done {
                failovers += 1;
            }
            ok_if(is_done, format!("{next} of {}: {:?}", numbers.end, outcome.error))
        });
        failovers
    }

    fn send(
        &self,
        mut session: StompConnection,
        points: &TestPoints,
        numbers: Range<usize>,
        progress: &AtomicUsize,
        outcome: &mut ConfirmedPoints,
    ) -> io::Result<()> {
        let mut in_flight = VecDeque::new();
        for chunk in split_range(numbers, self.lines_per_send) {
            if in_flight.len() >= self.window {
                process_receipt(&mut session, &mut in_flight, progress, outcome)?;
            }

            let receipt_id = format!("{}-{}", chunk.start, chunk.end);
            let destination = ("destination", self.destination.as_str());
            let headers = [destination, ANYCAST_HEADER, ("persistent", "true"), ("receipt", &receipt_id)];
            session.write_frame("SEND", &headers, points.lines(chunk.clone()).as_bytes())?;
            in_flight.push_back(PendingSend { receipt_id, numbers: chunk });
        }

        while !in_flight.is_empty() {
            process_receipt(&mut session, &mut in_flight, progress, outcome)?;
        }
        session.disconnect()
    }
}

/// A SEND that awaits its receipt.
struct PendingSend {
    receipt_id: String,
    /// The numbers of its points.
    numbers: Range<usize>,
}

/// Reads one receipt, and moves its points from `in_flight` to `outcome`.
fn process_receipt(
    session: &mut StompConnection,
    in_flight: &mut VecDeque<PendingSend>,
    progress: &AtomicUsize,
    outcome: &mut ConfirmedPoints,
) -> io::Result<()> {
    let id = session.read_receipt()?;
    let index = in_flight.iter().position(|send| send.receipt_id == id);
    let Some(send) = index.and_then(|index| in_flight.remove(index)) else {
        return Err(io::Error::other(format!("a receipt for {id}, which is not open")));
    };

    progress.fetch_add(send.numbers.len(), Ordering::SeqCst);
    outcome.ranges.push(send.numbers);
    Ok(())
}

fn split_range(numbers: Range<usize>, size: usize) -> impl Iterator<Item = Range<usize>> {
    let end = numbers.end;
    numbers.step_by(size).map(move |start| start..end.min(start + size))
}

/// Sends Graphite lines over TCP, and waits until they are on disk.
pub fn send_lines(address: SocketAddr, lines: &str) {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.write_all(lines.as_bytes()).unwrap();
    stream.shutdown(Shutdown::Write).unwrap();
    assert_eq!(stream.read(&mut [0]).unwrap(), 0);
}
