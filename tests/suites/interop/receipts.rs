//! An acknowledged metric is delivered despite failures of the broker and of the database behind it. Each broker goes
//! through the same steps.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use rustix::process::Signal;
use tests::clients::load::plaintext;
use tests::deployment::node::{NodeFixture, drained};
use tests::packetboat::Packetboat;
use tests::points::Points;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use tests::servers::remote_write::{self, Database};
use tests::short_or_full;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(180);
/// Metrics per step. They fill many batches, so that both consumers get some.
const STEP: usize = 20_000;
const NAMES: usize = 500;

#[test]
fn metrics_arrive_over_rabbitmq() {
    every_metric_arrives(Kind::RabbitMq);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn metrics_arrive_over_rabbitmq4() {
    every_metric_arrives(Kind::RabbitMq4);
}

#[test]
fn metrics_arrive_over_activemq() {
    every_metric_arrives(Kind::ActiveMq);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn metrics_arrive_over_artemis() {
    every_metric_arrives(Kind::Artemis);
}

fn every_metric_arrives(kind: Kind) {
    let mut chain = Chain::over(kind);
    the_consumers_are_away(&mut chain);
    two_consumers_share_the_work(&mut chain);
    the_queue_is_deleted_and_made_anew(&mut chain);
    if kind == Kind::RabbitMq {
        the_queue_is_deleted_under_load(&mut chain);
        a_quorum_queue_replaces_the_classic_one(&mut chain);
    }
    the_broker_restarts(&mut chain);
    the_database_fails(&mut chain);
}

fn the_consumers_are_away(chain: &mut Chain) {
    chain.send();
    chain.handed_over();
    chain.start_consumers();
    chain.all_arrived();
}

fn two_consumers_share_the_work(chain: &mut Chain) {
    let before = chain.delivered();
    chain.send();
    chain.all_arrived();

    until(LIMIT, "each metric at one consumer", || {
        let shares: Vec<usize> =
            chain.delivered().iter().zip(&before).map(|(now, before)| now - before).collect();
        let is_shared = shares.iter().sum::<usize>() == STEP && shares.iter().all(|share| *share > 0);
        when(is_shared, format!("{shares:?} of {STEP}"))
    });
}

/// The link stays connected meanwhile. RabbitMQ before 4.4 confirms metrics although it has no queue.
fn the_queue_is_deleted_and_made_anew(chain: &mut Chain) {
    chain.stop_consumers();
    chain.broker.delete_queue(&chain.queue);
    chain.send();
    chain.handed_over();
    chain.start_consumers();
    chain.all_arrived();
}

/// The queue is recreated immediately, so RabbitMQ 3 may silently stop delivering to the consumers. The load itself is
/// not checked, because deleting the queue discards its contents.
fn the_queue_is_deleted_under_load(chain: &mut Chain) {
    let load = Points::new("load", 1, 1);
    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| chain.broker.delete_queue(&chain.queue));
        while !deletion.is_finished() {
            plaintext(chain.agent.graphite(), &load, load.all()).unwrap();
        }
    });

    chain.send();
    chain.all_arrived();
}

/// Follows the manual: the agent first requests a different queue type, so its metrics wait in the spool.
fn a_quorum_queue_replaces_the_classic_one(chain: &mut Chain) {
    chain.agent_wants_queue_with("x-queue-type: quorum");
    chain.send();
    until(LIMIT, "a link that the broker refuses", || {
        let link = chain.edge.status()["links"][0].clone();
        when(link["state"] != "up" && chain.edge.backlog("mq") > 0, link)
    });

    the_queue_is_deleted_and_made_anew(chain);
}

fn the_broker_restarts(chain: &mut Chain) {
    chain.stop_consumers();
    chain.send();
    chain.handed_over();

    chain.broker.stop();
    chain.send();
    chain.broker.restart();
    chain.start_consumers();
    chain.all_arrived();
}

/// RabbitMQ 4 drops a message after it is requeued 20 times, and Artemis after 10 times.
fn the_database_fails(chain: &mut Chain) {
    if chain.broker.kind() == Kind::RabbitMq4 {
        let policy = short_or_full(r#"{"delivery-limit":3}"#, r#"{"delivery-limit":20}"#);
        chain.broker.control(&["set_policy", "returns", ".*", policy, "--apply-to", "queues"]);
    }

    chain.database.fail();
    chain.send();
    let requests = short_or_full(10, 100);
    until(short_or_full(LIMIT, 10 * LIMIT), "many refused requests", || {
        when(chain.database.refused() >= requests, chain.database.refused())
    });

    chain.database.start_again();
    chain.all_arrived();
}

/// An agent, a broker, two consumers and a database. Fields are dropped in order.
struct Chain {
    consumers: [Packetboat; 2],
    edge: Packetboat,
    agent: NodeFixture,
    database: Database,
    broker: Broker,
    queue: String,
    points: Points,
    sent: usize,
    topology: PathBuf,
    _ports: [Port; 2],
    _scratch: Scratch,
}

impl Chain {
    /// The consumers are not running yet.
    fn over(kind: Kind) -> Self {
        let scratch = Scratch::new(&format!("receipts-{kind}"));
        let broker = Broker::start(kind);
        let database = Database::start(remote_write::Kind::VictoriaMetrics);
        let agent = NodeFixture::new("edge");
        let ports = [Port::free(), Port::free()];
        let queue = fresh_queue("receipts");

        let consumer = |(number, port): (usize, &Port)| {
            format!(
                "  drain-{number}: {{ from: mq, to: \"prometheus+http://{}\", listen: {{ http: \"{}\" }} }}\n",
                database.address(),
                port.address()
            )
        };
        let text = format!(
            "mesh: test\nself_metrics: off\nqueue: {queue}\nbrokers:\n{}agents:\n{}consumers:\n{}",
            topology_entry("mq", broker.address(), &passcode_file(&scratch)),
            agent.entry(&scratch, &["forward: { to: mq }"]),
            ports.iter().enumerate().map(consumer).collect::<String>(),
        );
        let topology = scratch.write("topology.yaml", &text);

        let edge = agent.start(&topology, &scratch);
        let consumers = [0, 1].map(|number| {
            let mut consumer = Packetboat::consumer(
                &format!("drain-{number}"),
                &topology,
                ports[number].address(),
                &scratch,
            );
            assert!(consumer.terminate(LIMIT).success());
            consumer
        });

        let points = Points::new(&format!("receipts.{kind}"), NAMES, 9 * STEP);
        Self {
            consumers,
            edge,
            agent,
            database,
            broker,
            queue,
            points,
            sent: 0,
            topology,
            _ports: ports,
            _scratch: scratch,
        }
    }

    /// Sends the metrics of one step to the agent, and waits for their receipt.
    fn send(&mut self) {
        let step: Range<usize> = self.sent..self.sent + STEP;
        plaintext(self.agent.graphite(), &self.points, step.clone()).unwrap();
        self.sent = step.end;
    }

    /// Waits until the broker has confirmed everything.
    fn handed_over(&self) {
        drained(&self.edge, "mq");
    }

    /// Changes the topology, and reloads the agent only.
    fn agent_wants_queue_with(&mut self, arguments: &str) {
        let text = std::fs::read_to_string(&self.topology).unwrap();
        let setting =
            format!("    headers: {{ send: {{ {arguments} }}, subscribe: {{ {arguments} }} }}\nagents:\n");
        std::fs::write(&self.topology, text.replacen("agents:\n", &setting, 1)).unwrap();

        self.edge.signal(Signal::HUP);
        until(LIMIT, "a reload", || when(self.edge.log().contains("topology reloaded"), "not yet"));
    }

    fn stop_consumers(&mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.terminate(LIMIT).success());
        }
    }

    fn start_consumers(&mut self) {
        for consumer in &mut self.consumers {
            consumer.restart();
            consumer.answers();
        }

        for consumer in &self.consumers {
            until(LIMIT, "a subscription", || {
                let link = consumer.status()["links"][0].clone();
                when(link["state"] == "up", link)
            });
        }
    }

    /// The metrics that each consumer has delivered since its start.
    fn delivered(&self) -> [usize; 2] {
        self.consumers.each_ref().map(|consumer| {
            let delivered = consumer.metrics().sum("packetboat_delivered_metrics_total");
            format!("{}", delivered.unwrap_or(0.0)).parse().unwrap()
        })
    }

    /// Waits until the database has everything that was sent.
    fn all_arrived(&self) {
        until(LIMIT, "every metric in the database", || {
            let stored_samples = self.database.samples();
            let is_missing = |number: &usize| {
                let point = self.points.point(*number);
                stored_samples
                    .get(&point.name)
                    .is_none_or(|samples| !samples.contains_key(&(point.timestamp * 1000)))
            };
            let missing = (0..self.sent).filter(is_missing).count();
            when(missing == 0, format!("{missing} of {} missing", self.sent))
        });
    }
}
