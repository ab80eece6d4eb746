//! A fixture with a broker queue and competing consumers, each writing to its own Graphite sink.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use serde_json::Value;

use crate::checks::ledger::LedgerComparison;
use crate::clients::load::StompLoadGenerator;
use crate::deployment::{Deployment, graphite_output};
use crate::mocks::graphite::MockGraphite;
use crate::packetboat::{PacketboatProcess, run_packetboat};
use crate::points::TestPoints;
use crate::servers::broker::{BrokerServer, PASSCODE, topology_entry, unique_queue};
use crate::wait::{ok_if, poll_until};

/// Time limit for each wait.
pub const WAIT_TIMEOUT: Duration = Duration::from_secs(180);

/// Number of lines in each message of [`ConsumerGroup::fill_queue`].
pub const LINES_PER_MESSAGE: usize = 5;
/// Maximum number of lines that a consumer may hold without an ACK: a full prefetch of small messages.
pub const MAX_PREFETCHED_LINES: usize = 16_384 * LINES_PER_MESSAGE;
/// Exceeds a full prefetch, so that the bound on duplicates is lower than the total line count.
pub const LINES_EXCEEDING_PREFETCH: usize = 90_000;

/// The settings of a [`ConsumerGroup`].
pub struct ConsumerGroupConfig {
    /// The broker that has the queue.
    pub broker: BrokerServer,
    /// The STOMP destination.
    pub queue: String,
    /// One Graphite for each consumer.
    pub sinks: Vec<MockGraphite>,
    /// An extra setting for all consumers.
    pub setting: &'static str,
    /// The dead-letter directory for all consumers. Defaults to the scratch directory.
    pub dead_letters: Option<PathBuf>,
    /// The passcode that the consumers send.
    pub passcode: &'static str,
}

/// A queue and its consumers. On drop, the consumers are stopped first.
#[derive(Debug)]
pub struct ConsumerGroup {
    /// The running consumers.
    pub consumers: Vec<ConsumerFixture>,
    /// The broker that has the queue.
    pub broker: BrokerServer,
    /// The STOMP destination.
    pub queue: String,
    /// The file with the passcode of the consumers.
    pub passcode_file: PathBuf,
    _deployment: Deployment,
}

/// A consumer and its Graphite.
#[derive(Debug)]
pub struct ConsumerFixture {
    /// The consumer process.
    pub process: PacketboatProcess,
    /// Its Graphite.
    pub sink: MockGraphite,
    dead_letter_dir: PathBuf,
}

impl ConsumerGroupConfig {
    /// Plans this many consumers of a new queue.
    pub fn new(broker: BrokerServer, consumers: usize) -> Self {
        let sinks = (0..consumers).map(|_| MockGraphite::standalone()).collect();
        Self {
            broker,
            queue: unique_queue("drain"),
            sinks,
            setting: "",
            dead_letters: None,
            passcode: PASSCODE,
        }
    }

    /// Starts the consumers. Waits until they run, but not until they have subscribed.
    pub fn start(self) -> ConsumerGroup {
        let Self { broker, queue, sinks, setting, dead_letters, passcode } = self;
        let names: Vec<String> = (0..sinks.len()).map(|number| format!("drain-{number}")).collect();
        let mut deployment = Deployment::new(&format!("drain-{}", broker.kind()), &[]);
        for name in &names {
            deployment.add_node(name);
        }

        let scratch = deployment.scratch();
        let passcode_file = scratch.write("passcode", passcode);
        let broker_entry = topology_entry("eu", broker.address(), &passcode_file);
        let mut topology = deployment.topology().queue(&queue).custom_brokers(&broker_entry);
        for (name, sink) in names.iter().zip(&sinks) {
            let output = graphite_output(sink.address());
            let mut settings = vec![output.as_str(), "connections: 2", "shared_storage: true"];
            if !setting.is_empty() {
                settings.push(setting);
            }
            topology = topology.consumer(name, "eu", &settings);
        }
        let file = topology.write();

        let mut consumers = Vec::new();
        for (name, sink) in names.iter().zip(sinks) {
            let dead_letters = dead_letters.as_deref().unwrap_or(scratch.path()).join(name);
            let http = deployment.node(name).http_address();
            let process = PacketboatProcess::start_consumer_with_dead_letters(
                name,
                &dead_letters,
                &file,
                http,
                scratch,
            );
            consumers.push(ConsumerFixture { process, sink, dead_letter_dir: dead_letters });
        }

        ConsumerGroup {
            consumers,
            broker,
            queue,
            passcode_file,
            _deployment: deployment,
        }
    }

    /// Starts the consumers, and waits until all have subscribed.
    pub fn start_and_subscribe(self) -> ConsumerGroup {
        let group = self.start();
        for consumer in &group.consumers {
            consumer.wait_for_subscription();
        }
        group
    }
}

impl ConsumerGroup {
    /// Sends these points to the queue, a few lines per message, like any producer.
    pub fn fill_queue(&self, points: &TestPoints, numbers: Range<usize>) {
        let producer = StompLoadGenerator {
            destination: self.queue.clone(),
            lines_per_send: LINES_PER_MESSAGE,
            window: 100,
        };
        let outcome = producer.run(Ok(self.broker.connect()), points, numbers, &AtomicUsize::new(0));
        assert!(outcome.error.is_none(), "{outcome:?}");
    }

    /// Stops the consumers, and asserts that the queue contains no undelivered or unacknowledged messages.
    pub fn stop_and_assert_empty(mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.process.terminate(WAIT_TIMEOUT).success());
        }

        // Any remaining message would be delivered before this one.
        let mut session = self.broker.connect();
        session.send(&self.queue, b"the last message").unwrap();
        session.subscribe(&self.queue, 10).unwrap();
        let message = session.read_message().unwrap();
        assert_eq!(message.body_text(), "the last message");

        session.ack(&message).unwrap();
        session.disconnect().unwrap();
    }
}

impl ConsumerFixture {
    /// Its link in `/status.json`.
    pub fn link_status(&self) -> Value {
        self.process.status()["links"][0].clone()
    }

    /// Waits until its link is up.
    pub fn wait_for_subscription(&self) {
        poll_until(WAIT_TIMEOUT, "a subscription", || {
            let link = self.link_status();
            ok_if(link["state"] == "up", link)
        });
    }

    /// Metrics that its Graphite has confirmed since the start of the process.
    pub fn delivered_count(&self) -> usize {
        let delivered = self.process.metrics().sum("packetboat_delivered_metrics_total");
        format!("{}", delivered.unwrap_or(0.0)).parse().unwrap()
    }

    /// Waits until Graphite has confirmed all `points`. Asserts that each arrived exactly once, and that nothing else
    /// arrived.
    pub fn wait_for_all_confirmed(&self, points: &TestPoints) {
        poll_until(WAIT_TIMEOUT, "a receipt for every line", || {
            let delivered = self.delivered_count();
            ok_if(delivered == points.count(), delivered)
        });

        let ledger = self.sink.ledger();
        let comparison = ledger.compare(points, points.all());
        assert_eq!(comparison, LedgerComparison::default());
        assert_eq!(ledger.malformed_lines(), [""; 0]);
    }

    /// Waits until Graphite has received all `points`. Duplicates are allowed, but unexpected points are not.
    pub fn wait_for_all_arrived(&self, points: &TestPoints) {
        let ledger = self.sink.ledger();
        poll_until(WAIT_TIMEOUT, "every line", || {
            ok_if(ledger.distinct_count() == points.count(), ledger.distinct_count())
        });

        let comparison = ledger.compare(points, points.all());
        assert_eq!(
            comparison,
            LedgerComparison {
                duplicates: comparison.duplicates,
                ..LedgerComparison::default()
            }
        );
        assert_eq!(ledger.malformed_lines(), [""; 0]);
    }

    /// Sessions after the first one, since the start of the process.
    pub fn reconnects(&self) -> u64 {
        self.link_status()["reconnects"].as_u64().unwrap()
    }

    /// Its dead letters, as `packetboat spool dead-letters` shows them.
    pub fn read_dead_letters(&self) -> Vec<Value> {
        let dir = self.dead_letter_dir.display().to_string();
        let output = run_packetboat(&["spool", "dead-letters", "--json", "--dir", &dir]);
        assert!(output.status.success(), "{output:?}");

        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}
