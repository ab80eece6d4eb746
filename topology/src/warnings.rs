//! Settings that are valid, and with which a broker may lose metrics that it has confirmed.

use crate::Fault;
use crate::model::{Broker, Mesh};

const QUEUE_TYPE: &str = "x-queue-type";
/// With these headers, a broker drops messages that wait, or deletes their queue.
const DROPPING: [&str; 8] = [
    "expiration",
    "expires",
    "x-message-ttl",
    "x-expires",
    "auto-delete",
    "exclusive",
    "x-max-length",
    "x-max-length-bytes",
];

impl Mesh {
    /// The warnings of `packetboat topology check`.
    pub fn warnings(&self) -> Vec<Fault> {
        self.brokers
            .iter()
            .flat_map(|broker| classic_queue(broker).into_iter().chain(dropping(broker)))
            .collect()
    }
}

/// A classic queue is on one node of a RabbitMQ cluster. While that node is down, RabbitMQ 3.10 confirms metrics on the
/// others and drops them.
fn classic_queue(broker: &Broker) -> Option<Fault> {
    let has_type = broker.stomp.send_headers.iter().any(|(name, _)| name == QUEUE_TYPE);
    (broker.stomp.endpoints.len() > 1 && !has_type).then(|| Fault {
        path: format!("brokers.{}", broker.name),
        line: None,
        message: "a cluster of RabbitMQ may lose confirmed metrics while one of its machines is down".to_owned(),
        fix: format!(
            "use a quorum queue: `headers: {{ send: {{ {QUEUE_TYPE}: quorum }}, subscribe: {{ {QUEUE_TYPE}: quorum }} }}`. Other brokers \
             ignore these headers"
        ),
    })
}

fn dropping(broker: &Broker) -> impl Iterator<Item = Fault> {
    let refuses = broker
        .stomp
        .send_headers
        .iter()
        .any(|(name, value)| name == "x-overflow" && value.starts_with("reject-publish"));
    let is_dropping = move |name: &str, value: &str| match name {
        // A subscriber of a stream begins behind its last message.
        QUEUE_TYPE => value == "stream",
        "x-max-length" | "x-max-length-bytes" if refuses => false,
        _ => DROPPING.contains(&name) && value != "false",
    };
    broker.stomp.send_headers.iter().filter(move |(name, value)| is_dropping(name, value)).map(|(name, _)| {
        Fault {
            path: format!("brokers.{}.headers.send.{name}", broker.name),
            line: None,
            message: "the broker drops confirmed metrics if no consumer takes them in time".to_owned(),
            fix: "remove the header".to_owned(),
        }
    })
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::examples;

    fn warnings(broker: &str) -> Vec<String> {
        let text = format!(
            "mesh: m\nbrokers: {{ eu: {{ {broker} }} }}\nagents: {{ a: {{ forward: {{ to: eu }} }} }}"
        );
        Topology::parse(&text).unwrap().warnings().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn several_addresses_need_a_quorum_queue() {
        let urls = "urls: [stomp://mq1, stomp://mq2]";
        let warned = warnings(urls);
        assert_eq!(warned.len(), 1);
        assert!(warned[0].starts_with("brokers.eu: a cluster of RabbitMQ may lose"), "{warned:?}");
        let headers = warned[0].split('`').nth(1).unwrap();
        assert_eq!(warnings(&format!("{urls}, {headers}")), [""; 0]);
        assert_eq!(warnings("urls: [stomp://mq1]"), [""; 0]);
    }

    #[test]
    fn headers_that_let_metrics_expire_are_warned_of() {
        let warned =
            warnings("urls: [stomp://mq], headers: { send: { expiration: 60000, auto-delete: false } }");
        assert_eq!(
            warned,
            [
                "brokers.eu.headers.send.expiration: the broker drops confirmed metrics if no consumer takes them in time; \
              remove the header"
            ]
        );
    }

    #[test]
    fn queues_that_keep_nothing_for_an_absent_consumer_are_warned_of() {
        let count =
            |headers| warnings(&format!("urls: [stomp://mq], headers: {{ send: {{ {headers} }} }}")).len();
        assert_eq!(["x-queue-type: stream", "exclusive: true", "x-max-length: 2"].map(count), [1; 3]);
        assert_eq!(count("x-max-length: 2, x-overflow: reject-publish"), 0);
    }

    #[test]
    fn no_example_has_a_warning() {
        for (name, path) in examples() {
            assert_eq!(Topology::load(&path).unwrap().warnings(), [], "{name}");
        }
    }
}
