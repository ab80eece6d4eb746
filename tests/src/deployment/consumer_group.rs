//! A fixture with a broker queue and competing consumers, each writing to its own Graphite sink.

use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use serde_json::Value;

use crate::checks::ledger::Comparison;
use crate::clients::load::StompLoad;
use crate::deployment::{Deployment, graphite_output};
use crate::mocks::graphite::Sink;
use crate::packetboat::{Packetboat, command};
use crate::points::Points;
use crate::servers::broker::{Broker, PASSCODE, fresh_queue, topology_entry};
use crate::wait::{until, when};

/// Time limit for each wait.
pub const LIMIT: Duration = Duration::from_secs(180);

/// Number of lines in each message of [`Drain::fill`].
pub const LINES_A_MESSAGE: usize = 5;
/// Maximum number of lines that a consumer may hold without an ACK: a full prefetch of small messages.
pub const PREFETCHED_LINES_MAX: usize = 16_384 * LINES_A_MESSAGE;
/// Exceeds a full prefetch, so that the bound on duplicates is lower than the total line count.
pub const MORE_THAN_PREFETCHED: usize = 90_000;

/// The settings of a [`Drain`].
pub struct Plan {
    /// The broker that has the queue.
    pub broker: Broker,
    /// The STOMP destination.
    pub queue: String,
    /// One Graphite for each consumer.
    pub sinks: Vec<Sink>,
    /// An extra setting for all consumers.
    pub setting: &'static str,
    /// The dead-letter directory for all consumers. Defaults to the scratch directory.
    pub dead_letters: Option<PathBuf>,
    /// The passcode that the consumers send.
    pub passcode: &'static str,
}

/// A queue and its consumers. On drop, the consumers are stopped first.
#[derive(Debug)]
pub struct Drain {
    /// The running consumers.
    pub consumers: Vec<Consumer>,
    /// The broker that has the queue.
    pub broker: Broker,
    /// The STOMP destination.
    pub queue: String,
    /// The file with the passcode of the consumers.
    pub passcode_file: PathBuf,
    _deployment: Deployment,
}

/// A consumer and its Graphite.
#[derive(Debug)]
pub struct Consumer {
    /// The consumer process.
    pub process: Packetboat,
    /// Its Graphite.
    pub sink: Sink,
    dead_letters: PathBuf,
}

impl Plan {
    /// Plans this many consumers of a new queue.
    pub fn of(broker: Broker, consumers: usize) -> Self {
        let sinks = (0..consumers).map(|_| Sink::alone()).collect();
        Self {
            broker,
            queue: fresh_queue("drain"),
            sinks,
            setting: "",
            dead_letters: None,
            passcode: PASSCODE,
        }
    }

    /// Starts the consumers. Waits until they run, but not until they have subscribed.
    pub fn start(self) -> Drain {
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
            let mut settings = vec![output.as_str(), "connections: 2"];
            if !setting.is_empty() {
                settings.push(setting);
            }
            topology = topology.consumer(name, "eu", &settings);
        }
        let file = topology.write();

        let mut consumers = Vec::new();
        for (name, sink) in names.iter().zip(sinks) {
            let dead_letters = dead_letters.as_deref().unwrap_or(scratch.path()).join(name);
            let http = deployment.node(name).http();
            let process = Packetboat::consumer_with(name, &dead_letters, &file, http, scratch);
            consumers.push(Consumer { process, sink, dead_letters });
        }

        Drain { consumers, broker, queue, passcode_file, _deployment: deployment }
    }

    /// Starts the consumers, and waits until all have subscribed.
    pub fn subscribe(self) -> Drain {
        let group = self.start();
        for consumer in &group.consumers {
            consumer.subscribed();
        }
        group
    }
}

impl Drain {
    /// Sends these points to the queue, a few lines per message, like any producer.
    pub fn fill(&self, points: &Points, numbers: Range<usize>) {
        let producer =
            StompLoad { destination: self.queue.clone(), lines_per_send: LINES_A_MESSAGE, window: 100 };
        let outcome = producer.run(Ok(self.broker.connect()), points, numbers, &AtomicUsize::new(0));
        assert!(outcome.broken.is_none(), "{outcome:?}");
    }

    /// Stops the consumers, and asserts that the queue contains no undelivered or unacknowledged messages.
    pub fn ends_empty(mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.process.terminate(LIMIT).success());
        }

        // Any remaining message would be delivered before this one.
        let mut session = self.broker.connect();
        session.send(&self.queue, b"the last message").unwrap();
        session.subscribe(&self.queue, 10).unwrap();
        let message = session.message().unwrap();
        assert_eq!(message.text(), "the last message");

        session.ack(&message).unwrap();
        session.disconnect().unwrap();
    }
}

impl Consumer {
    /// Its link in `/status.json`.
    pub fn link(&self) -> Value {
        self.process.status()["links"][0].clone()
    }

    /// Waits until its link is up.
    pub fn subscribed(&self) {
        until(LIMIT, "a subscription", || {
            let link = self.link();
            when(link["state"] == "up", link)
        });
    }

    /// Metrics that its Graphite has confirmed since the start of the process.
    pub fn delivered(&self) -> usize {
        let delivered = self.process.metrics().sum("packetboat_delivered_metrics_total");
        format!("{}", delivered.unwrap_or(0.0)).parse().unwrap()
    }

    /// Waits until Graphite has confirmed all `points`. Asserts that each arrived exactly once, and that nothing else
    /// arrived.
    pub fn all_confirmed(&self, points: &Points) {
        until(LIMIT, "a receipt for every line", || {
            let delivered = self.delivered();
            when(delivered == points.count(), delivered)
        });

        let ledger = self.sink.ledger();
        let comparison = ledger.compare(points, points.all());
        assert_eq!(comparison, Comparison::default());
        assert_eq!(ledger.bad(), [""; 0]);
    }

    /// Waits until Graphite has received all `points`. Duplicates are allowed, but unexpected points are not.
    pub fn all_arrived(&self, points: &Points) {
        let ledger = self.sink.ledger();
        until(LIMIT, "every line", || when(ledger.distinct() == points.count(), ledger.distinct()));

        let comparison = ledger.compare(points, points.all());
        assert_eq!(comparison, Comparison { duplicates: comparison.duplicates, ..Comparison::default() });
        assert_eq!(ledger.bad(), [""; 0]);
    }

    /// Sessions after the first one, since the start of the process.
    pub fn reconnects(&self) -> u64 {
        self.link()["reconnects"].as_u64().unwrap()
    }

    /// Its dead letters, as `packetboat spool dead-letters` shows them.
    pub fn rejects(&self) -> Vec<Value> {
        let dir = self.dead_letters.display().to_string();
        let output = command(&["spool", "dead-letters", "--json", "--dir", &dir]);
        assert!(output.status.success(), "{output:?}");

        let text = String::from_utf8(output.stdout).unwrap();
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }
}
