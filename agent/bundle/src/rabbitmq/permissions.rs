//! Derives each RabbitMQ user's permissions from the links that log in as that user.

use std::collections::{BTreeMap, BTreeSet};

use percent_encoding::percent_decode_str;
use topology::Mesh;
use topology::model::{Broker, BrokerAckMode, StompUpstream, Upstream, private_queue_name, reply_queue_name};

const DEFAULT_EXCHANGE: &str = "amq.default";
/// This pattern matches the queues that RabbitMQ creates for subscribers of an exchange.
const SUBSCRIPTION_QUEUES: &str = "stomp-subscription-.*";

/// A set of queue and exchange names is stored as regular expressions.
#[derive(Debug, Default)]
pub(super) struct ResourceSet(BTreeSet<String>);

impl ResourceSet {
    fn add(&mut self, name: &str) {
        self.0.insert(regex_syntax::escape(name));
    }

    /// Returns a regular expression that matches only these names.
    pub(super) fn to_regex(&self) -> String {
        if self.0.is_empty() {
            return "^$".to_owned();
        }
        let alternatives: Vec<&str> = self.0.iter().map(String::as_str).collect();
        format!("^({})$", alternatives.join("|"))
    }
}

#[derive(Debug, Default)]
pub(super) struct Permissions {
    pub(super) configure: ResourceSet,
    pub(super) write: ResourceSet,
    pub(super) read: ResourceSet,
}

impl Permissions {
    fn allow_send(&mut self, destination: &str, headers: &[(String, String)]) {
        match Destination::parse(destination) {
            Destination::Queue(queue) => {
                self.allow_declare(&queue, headers);
                self.write.add(&queue);
                self.write.add(DEFAULT_EXCHANGE);
            }
            Destination::ExistingQueue(_) => self.write.add(DEFAULT_EXCHANGE),
            Destination::Exchange(exchange) => self.write.add(&exchange),
        }
    }

    fn allow_subscribe(&mut self, destination: &str, headers: &[(String, String)]) {
        match Destination::parse(destination) {
            Destination::Queue(queue) => {
                self.allow_declare(&queue, headers);
                self.read.add(&queue);
            }
            Destination::ExistingQueue(queue) => self.read.add(&queue),
            Destination::Exchange(exchange) => {
                self.read.add(&exchange);
                let queue = match find_header(headers, "x-queue-name") {
                    Some(name) => regex_syntax::escape(name),
                    None => SUBSCRIPTION_QUEUES.to_owned(),
                };
                for resources in [&mut self.configure, &mut self.write, &mut self.read] {
                    resources.0.insert(queue.clone());
                }
            }
        }
    }

    fn allow_declare(&mut self, queue: &str, headers: &[(String, String)]) {
        self.configure.add(queue);
        if let Some(exchange) = find_header(headers, "x-dead-letter-exchange") {
            self.read.add(queue);
            self.write.add(exchange);
        }
    }
}

/// A STOMP destination maps to one of these resources.
enum Destination {
    /// The client declares this queue.
    Queue(String),
    ExistingQueue(String),
    Exchange(String),
}

impl Destination {
    fn parse(destination: &str) -> Self {
        let decode = |name: &str| percent_decode_str(name).decode_utf8_lossy().into_owned();
        match destination.split('/').collect::<Vec<_>>()[..] {
            ["", "queue", name] => Self::Queue(decode(name)),
            ["", "amq", "queue", name] => Self::ExistingQueue(decode(name)),
            ["", "exchange", name, ..] => Self::Exchange(decode(name)),
            ["", "topic", ..] => Self::Exchange("amq.topic".to_owned()),
            _ => Self::Queue(decode(destination)),
        }
    }
}

/// The usage of a broker lists everything that the mesh's nodes do there.
#[derive(Debug, Default)]
pub(super) struct BrokerUsage<'m> {
    connections: Vec<&'m StompUpstream>,
    /// The keys are logins.
    pub(super) permissions: BTreeMap<&'m str, Permissions>,
    pub(super) metrics_queues: ResourceSet,
}

impl<'m> BrokerUsage<'m> {
    pub(super) fn new(mesh: &'m Mesh, broker: &'m Broker) -> Self {
        let has_replies = broker.acks != Some(BrokerAckMode::Broker);
        let mut usage = Self::default();

        for agent in &mesh.agents {
            let reply_queue = has_replies.then(|| reply_queue_name(&mesh.name, &agent.name));
            for link in agent.forward.iter().filter(|link| link.to.contains(&broker.name)) {
                let Upstream::Stomp(upstream) = &link.upstream else {
                    continue;
                };
                for queue in link.queues.iter() {
                    usage.add_sender(upstream, &queue.destination, reply_queue.as_deref());
                    if has_replies && !is_exchange(&queue.destination) {
                        usage.add_sender(upstream, &private_queue_name(&mesh.name, &queue.destination), None);
                    }
                }
            }
            for link in agent.collect.iter().filter(|link| link.from == broker.name) {
                for queue in [&link.queue].into_iter().chain(&link.private_queue) {
                    usage.add_reader(&link.upstream, queue, has_replies);
                }
            }
        }
        for consumer in mesh.consumers.iter().filter(|consumer| consumer.from == broker.name) {
            for queue in [&consumer.queue].into_iter().chain(&consumer.private_queue) {
                usage.add_reader(&consumer.broker, queue, has_replies);
            }
        }

        // The management API lists only the virtual hosts in which a user has a permission entry.
        if let Some(management) = &broker.management {
            usage.permissions.entry(&management.login).or_default();
        }
        usage
    }

    pub(super) fn has_anonymous_clients(&self) -> bool {
        self.connections.iter().any(|upstream| upstream.login.is_none())
    }

    pub(super) fn all_clients_have_certificates(&self) -> bool {
        self.connections
            .iter()
            .all(|upstream| upstream.tls.as_ref().is_some_and(|tls| tls.identity.is_some()))
    }

    fn add_sender(&mut self, upstream: &'m StompUpstream, destination: &str, reply_queue: Option<&str>) {
        let Some(permissions) = self.add_connection(upstream, destination) else {
            return;
        };
        permissions.allow_send(destination, &upstream.send_headers);
        if let Some(reply_queue) = reply_queue {
            permissions.allow_subscribe(reply_queue, &[]);
        }
    }

    fn add_reader(&mut self, upstream: &'m StompUpstream, destination: &str, has_replies: bool) {
        let Some(permissions) = self.add_connection(upstream, destination) else {
            return;
        };
        permissions.allow_subscribe(destination, &upstream.subscribe_headers);

        // Acknowledgements and replay requests reach the reply queues through the default exchange.
        if has_replies {
            permissions.write.add(DEFAULT_EXCHANGE);
        }
    }

    /// Records a connection, and returns its user's permissions unless it is anonymous.
    fn add_connection(&mut self, upstream: &'m StompUpstream, destination: &str) -> Option<&mut Permissions> {
        self.connections.push(upstream);
        if let Destination::Queue(queue) | Destination::ExistingQueue(queue) = Destination::parse(destination)
        {
            self.metrics_queues.add(&queue);
        }

        let login = upstream.login.as_deref()?;
        Some(self.permissions.entry(login).or_default())
    }
}

fn is_exchange(destination: &str) -> bool {
    matches!(Destination::parse(destination), Destination::Exchange(_))
}

fn find_header<'a>(headers: &'a [(String, String)], name: &str) -> Option<&'a str> {
    let (_, value) = headers.iter().find(|(key, _)| key == name)?;
    Some(value)
}
