//! Measures many producers: 10,000 that each open a connection for one line every ten seconds, and 10,000
//! that stay connected.

use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use ::tests::ports::TestPort;
use anyhow::{Result, anyhow, ensure};
use socket2::{Domain, Socket, Type};

use crate::agent_under_test::AgentUnderTest;
use crate::process_under_test::ProcessUnderTest as _;
use crate::producer::{self, TransferStats};
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;
use crate::upstream::CountingUpstream;
use crate::usage::rss_mib;

const PRODUCERS: usize = 10_000;
/// The time between two lines of one producer.
const SEND_INTERVAL: Duration = Duration::from_secs(10);
const MEASUREMENT_TIME: Duration = Duration::from_secs(8);
/// The number of threads that write at the same time.
const THREADS: usize = 32;
/// The number of source addresses. A closed connection holds its port for a minute, and one address has only
/// 28,000 ports.
const ADDRESSES: usize = 64;
/// The number of sessions that are opened together.
const MAX_CONCURRENT_CONNECTS: usize = 100;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
const SEND_FRAME: &str = "SEND\ndestination:/queue/graphite\nreceipt:1\n\na 1 1700000000\0";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    let upstream = TestPort::reserve();
    let stub = CountingUpstream::start(&upstream);
    let agent = AgentUnderTest::with_upstream(upstream.address());
    agent.wait_for_link();

    let sent = agent.measure_cpu(|| {
        let sent = run_short_lived_producers(agent.graphite_address(), bench)?;
        stub.wait_for_lines(sent.lines);
        Ok(sent)
    })?;
    let percent = 100.0 * sent.cpu_seconds / sent.elapsed.as_secs_f64();
    report.add("10,000 producers that come and go", "lines/s", sent.lines_per_second());
    report.add_with_target(
        "10,000 producers that come and go",
        "% of a core",
        percent,
        BenchTarget::AtMost(10.0),
    );
    drop((agent, stub));

    let agent = AgentUnderTest::with_upstream(upstream.address());
    let sessions = open_idle_sessions(agent.stomp_address(), bench.scaled_count(PRODUCERS))?;
    let rss = rss_mib(agent.process_id())?;
    report.add_with_target("10,000 STOMP sessions that stay", "RSS MiB", rss, BenchTarget::AtMost(100.0));
    drop(sessions);
    Ok(())
}

/// Sends each line when it is due, over its own connection.
fn run_short_lived_producers(to: SocketAddr, bench: &BenchContext) -> Result<TransferStats> {
    let rate = bench.scaled_count(PRODUCERS) as f64 / SEND_INTERVAL.as_secs_f64();
    let start = Instant::now();
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a few thousand")]
    let total = ((rate * bench.scaled_duration(MEASUREMENT_TIME).as_secs_f64()) as usize).max(1);

    let lines = thread::scope(|threads| {
        let mut producers = Vec::with_capacity(THREADS);
        for first in 0..THREADS {
            producers.push(threads.spawn(move || {
                for number in (first..total).step_by(THREADS) {
                    let due = Duration::from_secs_f64(number as f64 / rate);
                    thread::sleep(due.saturating_sub(start.elapsed()));
                    send_one(to, number)?;
                }
                Ok::<_, anyhow::Error>(())
            }));
        }

        for producer in producers {
            producer.join().map_err(|_| anyhow!("a producer panicked"))??;
        }
        Ok::<_, anyhow::Error>(total as u64)
    })?;
    Ok(TransferStats { lines, elapsed: start.elapsed(), cpu_seconds: 0.0 })
}

fn send_one(to: SocketAddr, number: usize) -> Result<()> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    let last_octet = u8::try_from(number % ADDRESSES)? + 1;
    socket.bind(&SocketAddr::from((Ipv4Addr::new(127, 0, 1, last_octet), 0)).into())?;
    socket.connect(&to.into())?;

    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    stream.write_all(format!("bench.host{number:05}.up 1 1700000000\n").as_bytes())?;
    stream.shutdown(Shutdown::Write)?;
    ensure!(stream.read(&mut [0])? == 0, "a plaintext receiver answered by bytes");
    Ok(())
}

/// Opens `count` sessions, each of which has sent one metric.
fn open_idle_sessions(to: SocketAddr, count: usize) -> Result<Vec<TcpStream>> {
    let mut sessions = Vec::with_capacity(count);
    while sessions.len() < count {
        let mut new_sessions = Vec::new();
        for _ in 0..MAX_CONCURRENT_CONNECTS.min(count - sessions.len()) {
            let mut stream = producer::connect(to)?;
            write!(stream, "CONNECT\naccept-version:1.2\nhost:h\nheart-beat:0,0\n\n\0{SEND_FRAME}")?;
            new_sessions.push(stream);
        }

        for stream in &mut new_sessions {
            producer::expect_frame(stream, "CONNECTED")?;
            producer::expect_frame(stream, "RECEIPT")?;
        }
        sessions.append(&mut new_sessions);
    }
    Ok(sessions)
}
