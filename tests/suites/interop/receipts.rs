//! An acknowledged metric is delivered despite failures of the broker and of the database behind it. Each broker goes
//! through the same steps.

use std::ops::Range;
use std::path::PathBuf;
use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, prometheus_output};
use tests::packetboat::PacketboatProcess;
use tests::points::TestPoints;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::servers::remote_write::{self, DatabaseServer};
use tests::short_or_full;
use tests::wait::{ok_if, poll_until};
use topology::model::private_queue_name;

const WAIT_TIMEOUT: Duration = Duration::from_secs(180);
/// Metrics per step. They fill many batches, so that both consumers get some.
const METRICS_PER_STEP: usize = 20_000;
const NAMES: usize = 500;
const NAMED_QUEUE_ONLY: &[&str] = &["acks: broker"];

#[test]
fn metrics_arrive_over_rabbitmq() {
    assert_every_metric_arrives(BrokerKind::RabbitMq, NAMED_QUEUE_ONLY);
}

#[test]
#[cfg_attr(without = "debian13", ignore)]
fn metrics_arrive_over_rabbitmq4() {
    assert_every_metric_arrives(BrokerKind::RabbitMq4, NAMED_QUEUE_ONLY);
}

#[test]
fn metrics_arrive_over_activemq() {
    assert_every_metric_arrives(BrokerKind::ActiveMq, NAMED_QUEUE_ONLY);
}

#[test]
#[cfg_attr(without = "artemis", ignore)]
fn metrics_arrive_over_artemis() {
    assert_every_metric_arrives(BrokerKind::Artemis, NAMED_QUEUE_ONLY);
}

#[test]
fn metrics_arrive_over_the_private_queue() {
    assert_every_metric_arrives(BrokerKind::RabbitMq, &[]);
}

fn assert_every_metric_arrives(kind: BrokerKind, broker_settings: &[&str]) {
    let mut chain = BrokerPipeline::start(kind, broker_settings);
    check_consumer_outage(&mut chain);
    check_competing_consumers(&mut chain);
    check_queue_recreation(&mut chain);
    if kind == BrokerKind::RabbitMq {
        check_queue_deletion_under_load(&mut chain);
        check_quorum_queue_migration(&mut chain);
    }
    check_broker_restart(&mut chain);
    check_database_failure(&mut chain);
}

fn check_consumer_outage(chain: &mut BrokerPipeline) {
    chain.send_step();
    chain.wait_for_broker_receipts();
    chain.start_consumers();
    chain.wait_for_delivery();
}

fn check_competing_consumers(chain: &mut BrokerPipeline) {
    let before = chain.delivered_per_consumer();
    chain.send_step();
    chain.wait_for_delivery();

    poll_until(WAIT_TIMEOUT, "each metric at one consumer", || {
        let shares: Vec<usize> = chain
            .delivered_per_consumer()
            .iter()
            .zip(&before)
            .map(|(now, before)| now - before)
            .collect();
        let is_shared =
            shares.iter().sum::<usize>() == METRICS_PER_STEP && shares.iter().all(|share| *share > 0);
        ok_if(is_shared, format!("{shares:?} of {METRICS_PER_STEP}"))
    });
}

/// The link stays connected meanwhile. RabbitMQ before 4.4 confirms metrics although it has no queue.
fn check_queue_recreation(chain: &mut BrokerPipeline) {
    chain.stop_consumers();
    delete_queues(&mut chain.broker, &chain.queues);
    chain.send_step();
    chain.wait_for_broker_receipts();
    chain.start_consumers();
    chain.wait_for_delivery();
}

/// The queue is recreated immediately, so RabbitMQ 3 may silently stop delivering to the consumers. The load itself is
/// not checked, because deleting the queue discards its contents.
fn check_queue_deletion_under_load(chain: &mut BrokerPipeline) {
    let load = TestPoints::new("load", 1, 1);
    std::thread::scope(|scope| {
        let deletion = scope.spawn(|| delete_queues(&mut chain.broker, &chain.queues));
        while !deletion.is_finished() {
            send_plaintext(chain.deployment.node("edge").graphite_address(), &load, load.all()).unwrap();
        }
    });

    chain.send_step();
    chain.wait_for_delivery();
}

/// Follows the manual: the agent first requests a different queue type, so its metrics wait in the spool.
fn check_quorum_queue_migration(chain: &mut BrokerPipeline) {
    chain.reload_with_queue_arguments("x-queue-type: quorum");
    chain.send_step();
    poll_until(WAIT_TIMEOUT, "a link that the broker refuses", || {
        let link = chain.edge.status()["links"][0].clone();
        ok_if(link["state"] != "up" && chain.edge.backlog("mq") > 0, link)
    });

    check_queue_recreation(chain);
}

fn check_broker_restart(chain: &mut BrokerPipeline) {
    chain.stop_consumers();
    chain.send_step();
    chain.wait_for_broker_receipts();

    chain.broker.stop();
    chain.send_step();
    chain.broker.restart();
    chain.start_consumers();
    chain.wait_for_delivery();
}

/// RabbitMQ 4 drops a message after it is requeued 20 times, and Artemis after 10 times.
fn check_database_failure(chain: &mut BrokerPipeline) {
    if chain.broker.kind() == BrokerKind::RabbitMq4 {
        let policy = short_or_full(r#"{"delivery-limit":3}"#, r#"{"delivery-limit":20}"#);
        chain
            .broker
            .rabbitmqctl(&["set_policy", "returns", ".*", policy, "--apply-to", "queues"]);
    }

    chain.database.replace_with_failing_stub();
    chain.send_step();
    let requests = short_or_full(10, 100);
    poll_until(short_or_full(WAIT_TIMEOUT, 10 * WAIT_TIMEOUT), "many refused requests", || {
        ok_if(chain.database.rejected_requests() >= requests, chain.database.rejected_requests())
    });

    chain.database.start_again();
    chain.wait_for_delivery();
}

fn delete_queues(broker: &mut BrokerServer, queues: &[String]) {
    for queue in queues {
        broker.delete_queue(queue);
    }
}

/// An agent, a broker, two consumers and a database. Fields are dropped in order.
struct BrokerPipeline {
    consumers: [PacketboatProcess; 2],
    edge: PacketboatProcess,
    database: DatabaseServer,
    broker: BrokerServer,
    /// The queues that carry metrics.
    queues: Vec<String>,
    points: TestPoints,
    sent_count: usize,
    topology: PathBuf,
    deployment: Deployment,
}

impl BrokerPipeline {
    /// The consumers are not running yet.
    fn start(kind: BrokerKind, broker_settings: &[&str]) -> Self {
        let deployment = Deployment::new(&format!("receipts-{kind}"), &["edge", "drain-0", "drain-1"]);
        let broker = BrokerServer::start(kind);
        let database = DatabaseServer::start(remote_write::DatabaseProduct::VictoriaMetrics);
        let queue = unique_queue("receipts");

        let output = prometheus_output(database.address());
        let topology = deployment
            .topology()
            .queue(&queue)
            .broker("mq", broker.address(), broker_settings)
            .agent("edge", &["forward: { to: mq }"])
            .consumer("drain-0", "mq", &[&output])
            .consumer("drain-1", "mq", &[&output])
            .write();

        let edge = deployment.start_agent("edge", &topology);
        let consumers = ["drain-0", "drain-1"].map(|name| {
            let mut consumer = deployment.start_consumer(name, &topology);
            assert!(consumer.terminate(WAIT_TIMEOUT).success());
            consumer
        });

        let mut queues = vec![queue.clone()];
        if broker_settings != NAMED_QUEUE_ONLY {
            queues.push(private_queue_name("test", &queue));
        }

        let points = TestPoints::new(&format!("receipts.{kind}"), NAMES, 9 * METRICS_PER_STEP);
        Self {
            consumers,
            edge,
            database,
            broker,
            queues,
            points,
            sent_count: 0,
            topology,
            deployment,
        }
    }

    /// Sends the metrics of one step to the agent, and waits for their receipt.
    fn send_step(&mut self) {
        let step: Range<usize> = self.sent_count..self.sent_count + METRICS_PER_STEP;
        send_plaintext(self.deployment.node("edge").graphite_address(), &self.points, step.clone()).unwrap();
        self.sent_count = step.end;
    }

    /// Waits until the broker has confirmed everything, or as much as a private queue takes without a consumer.
    fn wait_for_broker_receipts(&self) {
        poll_until(WAIT_TIMEOUT, "the broker's receipts", || {
            let acks = self.edge.status()["acks"].clone();
            let awaits_readers = acks["private_links"][0] == "mq" && acks["paced_links"][0] == "mq";
            ok_if(self.edge.backlog("mq") == 0 || awaits_readers, acks)
        });
    }

    /// Changes the topology, and reloads the agent only.
    fn reload_with_queue_arguments(&mut self, arguments: &str) {
        let text = std::fs::read_to_string(&self.topology).unwrap();
        let setting =
            format!("    headers: {{ send: {{ {arguments} }}, subscribe: {{ {arguments} }} }}\nagents:\n");
        std::fs::write(&self.topology, text.replacen("agents:\n", &setting, 1)).unwrap();

        self.edge.reload(WAIT_TIMEOUT);
    }

    fn stop_consumers(&mut self) {
        for consumer in &mut self.consumers {
            assert!(consumer.terminate(WAIT_TIMEOUT).success());
        }
    }

    fn start_consumers(&mut self) {
        for consumer in &mut self.consumers {
            consumer.restart();
            consumer.wait_until_healthy();
        }

        for consumer in &self.consumers {
            poll_until(WAIT_TIMEOUT, "a subscription", || {
                let link = consumer.status()["links"][0].clone();
                ok_if(link["state"] == "up", link)
            });
        }
    }

    /// The metrics that each consumer has delivered since its start.
    fn delivered_per_consumer(&self) -> [usize; 2] {
        self.consumers.each_ref().map(|consumer| {
            let delivered = consumer.metrics().sum("packetboat_delivered_metrics_total");
            format!("{}", delivered.unwrap_or(0.0)).parse().unwrap()
        })
    }

    /// Waits until the database has everything that was sent.
    fn wait_for_delivery(&self) {
        poll_until(WAIT_TIMEOUT, "every metric in the database", || {
            let stored_samples = self.database.samples();
            let is_missing = |number: &usize| {
                let point = self.points.point(*number);
                stored_samples
                    .get(&point.name)
                    .is_none_or(|samples| !samples.contains_key(&(point.timestamp * 1000)))
            };
            let missing = (0..self.sent_count).filter(is_missing).count();
            ok_if(missing == 0, format!("{missing} of {} missing", self.sent_count))
        });
    }
}
