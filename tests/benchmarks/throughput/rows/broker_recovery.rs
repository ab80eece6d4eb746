//! Measures the latency of fresh metrics to a real carbon while the backlog drains after a broker outage.
//!
//! Metrics flow from an agent through a RabbitMQ queue and a consumer. A priority queue delivers fresh metrics first,
//! and the consumer's `max_rate` protects carbon. Without priorities, the link's `max_rate` keeps the queue empty.

use std::io::{self, BufRead as _, BufReader, BufWriter, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use ::tests::faults::proxy::FaultProxy;
use ::tests::packetboat::PacketboatProcess;
use ::tests::ports::TestPort;
use ::tests::scratch::ScratchDir;
use ::tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use ::tests::servers::carbon::CarbonCache;
use ::tests::wait::{ok_if, poll_until};
use anyhow::{Context as _, Result};

use super::WAIT_TIMEOUT;
use crate::agent_under_test::AgentUnderTest;
use crate::latency_probes::{LatencyProbes, percentile_ms};
use crate::process_under_test::ProcessUnderTest as _;
use crate::report::{BenchReport, BenchTarget};
use crate::settings::BenchContext;

const BACKLOG_LINES: usize = 1_000_000;
const MEASUREMENT_TIME: Duration = Duration::from_secs(30);
/// Lines per second, fresh ones and backlog together.
const MAX_RATE: &str = "max_rate: 20000/s";
const UNLIMITED: &str = "max_rate: unlimited";
const PRIORITIES: &str = ", headers: { send: { x-max-priority: 5 }, subscribe: { x-max-priority: 5 } }";

pub(super) fn measure(bench: &BenchContext, report: &mut BenchReport) -> Result<()> {
    if !BrokerKind::RabbitMq.is_installed() || !CarbonCache::is_installed() {
        eprint!("rabbitmq or carbon-cache is not installed ... ");
        return Ok(());
    }

    let with_priorities = ExtraSettings { broker: PRIORITIES, link: UNLIMITED, consumer: MAX_RATE };
    measure_with_settings("fresh lines to carbon, queue with priorities", &with_priorities, bench, report)?;

    let plain_queue = ExtraSettings { broker: "", link: MAX_RATE, consumer: UNLIMITED };
    measure_with_settings("fresh lines to carbon, plain queue", &plain_queue, bench, report)
}

/// YAML fragments that are added to the topology.
struct ExtraSettings {
    broker: &'static str,
    link: &'static str,
    consumer: &'static str,
}

fn measure_with_settings(
    group: &str,
    settings: &ExtraSettings,
    bench: &BenchContext,
    report: &mut BenchReport,
) -> Result<()> {
    let ExtraSettings {
        broker: broker_settings,
        link: link_settings,
        consumer: consumer_settings,
    } = settings;
    let broker = BrokerServer::shared(BrokerKind::RabbitMq);
    let carbon = CarbonCache::start();
    let queue = unique_queue("bench");
    let lines = LatencyProbes::with_duration(bench.scaled_duration(MEASUREMENT_TIME))?;
    let forwarded_lines = Arc::new(AtomicU64::new(0));
    let graphite = start_recording_proxy(carbon.address(), &lines, &forwarded_lines)?;

    let proxy = FaultProxy::new(broker.address());
    let brokers = |at| format!("brokers:\n  up: {{ urls: [\"stomp://{at}\"], vhost: /{broker_settings} }}\n");
    proxy.disconnect();
    let forward = format!("forward: {{ to: up, {link_settings} }}");
    let mut agent = AgentUnderTest::with_forward_config(&queue, &brokers(proxy.address()), &forward);
    let backlog = agent.fill_backlog(bench.plaintext_payload(), bench.scaled_count(BACKLOG_LINES))?;

    let scratch = ScratchDir::new("bench");
    let http = TestPort::reserve();
    let consumer = format!(
        "mesh: bench\nself_metrics: off\nqueue: {queue}\n{}consumers:\n  graphite:\n    from: up\n    \
         graphite: [\"{graphite}\"]\n    listen: {{ http: \"{}\" }}\n    {consumer_settings}\n",
        brokers(broker.address()),
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &consumer);
    let _consumer = PacketboatProcess::start_consumer("graphite", &topology, http.address(), &scratch);

    proxy.restore();
    poll_until(WAIT_TIMEOUT, "a part of the backlog", || {
        ok_if(forwarded_lines.load(Ordering::SeqCst) > 0, "none")
    });

    let departures = lines.send(agent.graphite_address())?;
    let drained = forwarded_lines.load(Ordering::SeqCst) - lines.arrived_count() as u64;
    bench.ensure_backlog_remains(backlog, drained as f64)?;

    let delays = lines.wait_for_latencies(&departures)?;
    report.add(group, "p50 ms", percentile_ms(&delays, 50));
    report.add_with_target(group, "p99 ms", percentile_ms(&delays, 99), BenchTarget::AtMost(2000.0));
    report.add(
        group,
        "lines/s of the backlog",
        drained as f64 / bench.scaled_duration(MEASUREMENT_TIME).as_secs_f64(),
    );
    Ok(())
}

/// Starts a proxy in front of `carbon` that records arrival times and counts all forwarded lines.
fn start_recording_proxy(
    carbon: SocketAddr,
    lines: &LatencyProbes,
    forwarded_lines: &Arc<AtomicU64>,
) -> Result<SocketAddr> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).context("no port before carbon")?;
    let address = listener.local_addr()?;
    let lines = lines.clone();
    let forwarded_lines = Arc::clone(forwarded_lines);

    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let lines = lines.clone();
            let forwarded_lines = Arc::clone(&forwarded_lines);
            // An error only means that the connection has no more lines.
            thread::spawn(move || relay(&client, carbon, &lines, &forwarded_lines).ok());
        }
    });
    Ok(address)
}

/// Forwards lines until the client half-closes, then waits for carbon's FIN, which serves as the receipt.
fn relay(
    client: &TcpStream,
    carbon: SocketAddr,
    lines: &LatencyProbes,
    forwarded_lines: &AtomicU64,
) -> io::Result<()> {
    let mut carbon = TcpStream::connect(carbon)?;
    let mut reader = BufReader::new(client);
    let mut writer = BufWriter::new(carbon.try_clone()?);

    let mut line = Vec::new();
    while reader.read_until(b'\n', &mut line)? > 0 {
        writer.write_all(&line)?;
        if reader.buffer().is_empty() {
            writer.flush()?;
        }
        lines.record_arrivals(&line);
        forwarded_lines.fetch_add(1, Ordering::SeqCst);
        line.clear();
    }

    writer.flush()?;
    carbon.shutdown(Shutdown::Write)?;
    carbon.read_to_end(&mut Vec::new()).map(drop)
}
