//! A STOMP broker that redelivers, reorders, expires and forgets. `tests/suites/interop/end_to_end_acks.rs` shows that
//! the real brokers behave the same way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::connect::ProxyError;
use forwarder::connect::{CONNECT_TIMEOUT, UnreachableError};
use forwarder::stomp::StompEndpointConnectError;
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use topology::model::{Endpoint, reply_queue_name};

use crate::simulation::gate::Gate;
use crate::simulation::links::SimulatedConnect;
use crate::simulation::network::SimulatedNetwork;
use crate::simulation::spawn_detached;

const DATA_QUEUE: &str = "/queue/graphite";
const PRIVATE_QUEUE: &str = "/queue/packetboat.acks.data.sim.graphite";
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// A broker with heartbeats closes a session that is silent for this long.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(30);

/// During a resource alarm, RabbitMQ stops reading from a connection this long after its first SEND.
const ALARM_READ_TIME: Duration = Duration::from_millis(50);

/// The settings and current faults of the broker.
#[derive(Debug, Clone, Default)]
pub(super) struct BrokerBehaviour {
    pub(super) has_priorities: bool,
    pub(super) has_heartbeats: bool,
    /// Whether unacknowledged messages return to the back of the queue, as in RabbitMQ 3 quorum queues.
    pub(super) requeues_at_back: bool,
    /// Whether a message may overtake a few others.
    pub(super) reorders: bool,
    pub(super) ttl: Option<Duration>,
    /// The percentage of messages that go to a subscriber that never replies.
    pub(super) stolen_percent: u8,
    /// If set, every message of the metrics queues whose number is a multiple of this gets lost.
    pub(super) loss_interval: Option<u64>,
    /// Whether a program that reads only text, and never replies, takes its turn on the named queue.
    pub(super) has_foreign_reader: bool,
    pub(super) lost_replies_percent: u8,
    /// The nodes that may use neither the reply queues nor the private queue.
    pub(super) forbidden_nodes: BTreeSet<String>,
    /// The nodes that may use the reply queues, but not the private queue.
    pub(super) nodes_without_private_queue: BTreeSet<String>,
    /// The agent for whose reply queue there are no receipts, as in RabbitMQ 4.4 if the queue does not exist.
    pub(super) without_reply_queue: Option<&'static str>,
}

#[derive(Default)]
pub(super) struct SimulatedBroker {
    pub(super) behaviour: BrokerBehaviour,
    /// A command to which the first node of the cluster does not respond.
    pub(super) ignored_at_first_node: Option<&'static str>,
    /// The most times that a message of the data queue was requeued.
    pub(super) max_redeliveries: u32,
    /// The lines that the foreign reader has yet to write to Graphite.
    pub(super) foreign_lines: Vec<u8>,
    /// The metrics that the foreign reader has received in messages that it cannot read.
    pub(super) unreadable_metrics: usize,
    /// The number of frames that were refused for a missing permission.
    pub(super) refusals: usize,
    /// The gate is closed while the broker hangs.
    pub(super) process: Gate,
    /// The gate is closed during a resource alarm.
    pub(super) publishers: Gate,
    is_dead: bool,
    revoked_logins: BTreeSet<String>,
    /// The nodes that cannot connect.
    unreachable_nodes: BTreeSet<String>,
    queues: BTreeMap<String, VecDeque<BrokerFrame>>,
    sessions: BTreeMap<u64, BrokerSession>,
    /// In the order of their next turn.
    subscriptions: VecDeque<SimulatedSubscription>,
    last_message_id: u64,
    published_messages: u64,
}

#[derive(Clone)]
struct BrokerSession {
    node: String,
    is_at_second_node: bool,
    outgoing: mpsc::Sender<Vec<u8>>,
}

impl BrokerSession {
    fn send_frame(&self, frame: Vec<u8>) {
        self.outgoing.try_send(frame).ok();
    }

    /// Sends a frame without a body.
    fn respond(&self, head: &str) {
        self.send_frame(format!("{head}\n\n\0").into());
    }
}

struct SimulatedSubscription {
    session_id: u64,
    request: BrokerFrame,
    unacked: BTreeMap<u64, BrokerFrame>,
}

impl SimulatedSubscription {
    /// Whether the subscription can receive another message from `queue`.
    fn has_credit_for(&self, queue: &str) -> bool {
        if self.request.header("destination") != queue {
            return false;
        }

        let prefetch: usize = self.request.header("prefetch-count").parse().unwrap();
        self.unacked.len() < prefetch
    }
}

/// A frame from a client. Its header values stay escaped.
struct BrokerFrame {
    command: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
    received_at: Instant,
    redeliveries: u32,
}

impl BrokerFrame {
    /// Returns `None` once the connection has ended. A heartbeat is a frame with an empty command.
    async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> Option<Self> {
        let mut lines = reader.lines();
        let command = lines.next_line().await.ok()??;
        if command.is_empty() {
            return Some(Self {
                command,
                headers: BTreeMap::new(),
                body: Vec::new(),
                received_at: Instant::now(),
                redeliveries: 0,
            });
        }

        let mut headers = BTreeMap::new();
        loop {
            let line = lines.next_line().await.ok()??;
            let Some((name, value)) = line.split_once(':') else {
                break;
            };
            headers.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }

        let body_length = headers
            .get("content-length")
            .map_or(0, |length| length.parse().unwrap());
        let mut body = vec![0; body_length];
        reader.read_exact(&mut body).await.ok()?;
        let terminator = reader.read_u8().await.ok()?;
        assert_eq!(terminator, 0);

        Some(Self {
            command,
            headers,
            body,
            received_at: Instant::now(),
            redeliveries: 0,
        })
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    fn encode_as_message(&self, id: u64, subscription: &str) -> Vec<u8> {
        let headers: String = self
            .headers
            .iter()
            .flat_map(|(name, value)| [name, ":", value, "\n"])
            .collect();
        let head = format!("MESSAGE\nmessage-id:{id}\nack:{id}\nsubscription:{subscription}\n{headers}\n");
        [head.as_bytes(), &self.body, b"\0"].concat()
    }
}

impl SimulatedBroker {
    /// The number of metrics that are waiting for a subscriber.
    pub(super) fn queued_lines(&self) -> usize {
        self.queues
            .values()
            .flatten()
            .filter_map(|message| message.header("packetboat-count").parse::<usize>().ok())
            .sum()
    }

    pub(super) fn has_sessions_at_second_node(&self) -> bool {
        self.sessions.values().any(|session| session.is_at_second_node)
    }

    /// Deletes the queued messages of all queues.
    pub(super) fn purge(&mut self) {
        self.queues.clear();
    }

    /// Publishes the reply `json` to `agent`, as any user of the broker could.
    pub(super) fn forge_reply(&mut self, agent: &str, json: &str) {
        let body = zstd::bulk::compress(json.as_bytes(), 1).unwrap();
        self.publish_as_other_program(&reply_queue_name("sim", agent), body);
    }

    /// Publishes `lines` to the data queue, as a script would.
    pub(super) fn publish_lines(&mut self, lines: String) {
        self.publish_as_other_program(DATA_QUEUE, lines.into_bytes());
    }

    fn publish_as_other_program(&mut self, queue: &str, body: Vec<u8>) {
        let headers = BTreeMap::from([
            ("destination".to_owned(), queue.to_owned()),
            ("content-length".to_owned(), body.len().to_string()),
        ]);

        self.publish(
            BrokerFrame {
                command: "SEND".to_owned(),
                headers,
                body,
                received_at: Instant::now(),
                redeliveries: 0,
            },
            queue != DATA_QUEUE,
        );
        self.dispatch();
    }

    /// Closes the sessions of `node`, and rejects new ones until [`Self::restore_connectivity`].
    pub(super) fn disconnect_node(&mut self, node: &str) {
        self.unreachable_nodes.insert(node.to_owned());
        self.close_sessions(|session| session.node == node);
    }

    /// Takes the reply queues and the private queue away from `node`. Its sessions end, because a broker checks a subscription only once.
    pub(super) fn forbid_replies(&mut self, node: &str) {
        self.behaviour.forbidden_nodes.insert(node.to_owned());
        self.close_sessions(|session| session.node == node);
    }

    /// Like [`Self::forbid_replies`], for the private queue alone.
    pub(super) fn forbid_private_queue(&mut self, node: &str) {
        self.behaviour.nodes_without_private_queue.insert(node.to_owned());
        self.close_sessions(|session| session.node == node);
    }

    /// Closes the sessions of `node`, and rejects its login until [`Self::restore_connectivity`].
    pub(super) fn revoke_login(&mut self, node: &str) {
        self.revoked_logins.insert(node.to_owned());
        self.close_sessions(|session| session.node == node);
    }

    /// Closes all sessions, and refuses connections until [`Self::restore_connectivity`]. The queues are durable.
    pub(super) fn kill(&mut self) {
        self.is_dead = true;
        self.close_sessions(|_| true);
    }

    fn close_sessions(&mut self, should_close: impl Fn(&BrokerSession) -> bool) {
        let session_ids: Vec<u64> = self
            .sessions
            .iter()
            .filter(|(_, session)| should_close(session))
            .map(|(&id, _)| id)
            .collect();
        for session_id in session_ids {
            self.close_session(session_id);
        }
    }

    pub(super) fn restore_connectivity(&mut self) {
        self.unreachable_nodes.clear();
        self.revoked_logins.clear();
        self.is_dead = false;
    }

    fn close_session(&mut self, session_id: u64) {
        self.sessions.remove(&session_id);
        self.unsubscribe(|subscription| subscription.session_id == session_id);
    }

    /// Removes the matching subscriptions, and requeues their unacknowledged messages.
    fn unsubscribe(&mut self, should_remove: impl Fn(&SimulatedSubscription) -> bool) {
        let mut unacked_messages = BTreeMap::new();
        for subscription in std::mem::take(&mut self.subscriptions) {
            if should_remove(&subscription) {
                unacked_messages.extend(subscription.unacked);
            } else {
                self.subscriptions.push_back(subscription);
            }
        }

        for mut message in unacked_messages.into_values().rev() {
            message.redeliveries += 1;
            if [DATA_QUEUE, PRIVATE_QUEUE].contains(&message.header("destination")) {
                self.max_redeliveries = self.max_redeliveries.max(message.redeliveries);
            }

            let queue = self
                .queues
                .entry(message.header("destination").to_owned())
                .or_default();
            if self.behaviour.requeues_at_back {
                queue.push_back(message);
            } else {
                queue.push_front(message);
            }
        }

        self.dispatch();
    }

    fn handle_frame(&mut self, session_id: u64, mut frame: BrokerFrame) {
        let Some(session) = self.sessions.get(&session_id).cloned() else {
            return;
        };
        let receipt = frame.headers.remove("receipt");

        let destination = frame.header("destination");
        let is_private = destination == PRIVATE_QUEUE;
        let is_reply = destination.contains(".acks.") && !is_private;
        let is_forbidden = ((is_reply || is_private)
            && self.behaviour.forbidden_nodes.contains(&session.node))
            || (is_private && self.behaviour.nodes_without_private_queue.contains(&session.node));
        let is_queue_missing = self
            .behaviour
            .without_reply_queue
            .is_some_and(|agent| destination.ends_with(agent));

        match frame.command.as_str() {
            command if !session.is_at_second_node && self.ignored_at_first_node == Some(command) => return,
            _ if is_forbidden => {
                self.refusals += 1;
                session.respond("ERROR\nmessage:ACCESS_REFUSED");
            }
            "CONNECT" if self.revoked_logins.contains(&session.node) => {
                session.respond("ERROR\nmessage:Bad CONNECT")
            }
            "CONNECT" if self.behaviour.has_heartbeats => {
                let interval_ms = HEARTBEAT_INTERVAL.as_millis();
                session.respond(&format!(
                    "CONNECTED\nversion:1.2\nserver:simulated\nheart-beat:{interval_ms},{interval_ms}"
                ));
            }
            "CONNECT" => session.respond("CONNECTED\nversion:1.2\nserver:simulated"),
            "SEND" if is_queue_missing => return,
            "SEND" => self.publish(frame, is_reply),
            "SUBSCRIBE" => self.subscriptions.push_back(SimulatedSubscription {
                session_id,
                request: frame,
                unacked: BTreeMap::new(),
            }),
            "UNSUBSCRIBE" => self.unsubscribe(|subscription| {
                subscription.session_id == session_id
                    && subscription.request.header("id") == frame.header("id")
            }),
            "ACK" => {
                let message_id: u64 = frame.header("id").parse().unwrap();
                for subscription in &mut self.subscriptions {
                    subscription.unacked.remove(&message_id);
                }
            }
            _ => {}
        }

        if let Some(id) = receipt {
            session.respond(&format!("RECEIPT\nreceipt-id:{id}"));
        }
        self.dispatch();
    }

    fn publish(&mut self, message: BrokerFrame, is_reply: bool) {
        let behaviour = &self.behaviour;
        let loss_percent = if is_reply {
            behaviour.lost_replies_percent
        } else {
            behaviour.stolen_percent
        };
        if fastrand::u8(..100) < loss_percent {
            return;
        }

        if !is_reply {
            self.published_messages += 1;
            if behaviour
                .loss_interval
                .is_some_and(|interval| self.published_messages.is_multiple_of(interval))
            {
                return;
            }
        }

        let is_reader =
            |subscription: &&SimulatedSubscription| subscription.request.header("destination") == DATA_QUEUE;
        if message.header("destination") == DATA_QUEUE
            && behaviour.has_foreign_reader
            && fastrand::usize(..=self.subscriptions.iter().filter(is_reader).count()) == 0
        {
            return self.hand_to_foreign_reader(&message);
        }

        let queue = self
            .queues
            .entry(message.header("destination").to_owned())
            .or_default();
        let overtaken_count = if behaviour.has_priorities {
            let priority = message.header("priority");
            queue
                .iter()
                .rev()
                .take_while(|other| other.header("priority") < priority)
                .count()
        } else if behaviour.reorders {
            fastrand::usize(..2)
        } else {
            0
        };
        queue.insert(queue.len().saturating_sub(overtaken_count), message);
    }

    fn hand_to_foreign_reader(&mut self, message: &BrokerFrame) {
        if !message.header("content-encoding").is_empty() {
            self.unreadable_metrics += message.header("packetboat-count").parse::<usize>().unwrap();
        } else if !message.body.is_empty() {
            self.foreign_lines.extend(message.body.trim_ascii_end());
            self.foreign_lines.push(b'\n');
        }
    }

    /// Hands messages to the subscriptions in turn, up to their prefetch.
    fn dispatch(&mut self) {
        for (name, queue) in &mut self.queues {
            if let Some(ttl) = self.behaviour.ttl {
                while queue
                    .front()
                    .is_some_and(|message| message.received_at.elapsed() > ttl)
                {
                    queue.pop_front();
                }
            }

            while let Some(index) = self
                .subscriptions
                .iter()
                .position(|subscription| subscription.has_credit_for(name))
            {
                let Some(message) = queue.pop_front() else { break };
                let mut subscription = self.subscriptions.remove(index).unwrap();

                self.last_message_id += 1;
                let frame =
                    message.encode_as_message(self.last_message_id, subscription.request.header("id"));
                self.sessions[&subscription.session_id].send_frame(frame);

                subscription.unacked.insert(self.last_message_id, message);
                self.subscriptions.push_back(subscription);
            }
        }
    }
}

/// Opens the sessions of `node`, with the latency of `path`.
#[derive(Clone)]
pub(super) struct SimulatedBrokerConnector {
    broker: Arc<Mutex<SimulatedBroker>>,
    path: SimulatedNetwork,
    /// The firewall drops all packets while it is closed.
    pub(super) firewall: Gate,
    /// The node's proxy refuses connections while it is closed.
    pub(super) proxy: Gate,
    pub(super) node: String,
}

impl SimulatedBrokerConnector {
    pub(super) fn new(broker: Arc<Mutex<SimulatedBroker>>, path: SimulatedNetwork, node: &str) -> Self {
        Self {
            broker,
            path,
            firewall: Gate::default(),
            proxy: Gate::default(),
            node: node.to_owned(),
        }
    }

    async fn serve_session(self, stream: DuplexStream, is_at_second_node: bool) {
        let (reader, mut writer) = tokio::io::split(stream);
        let (outgoing, mut frames) = mpsc::channel(1_000_000);
        let mut reader = BufReader::new(reader);

        let session_id = fastrand::u64(..);
        if self.broker.lock().unreachable_nodes.contains(&self.node) {
            return;
        }
        self.broker
            .lock()
            .sessions
            .insert(session_id, BrokerSession { node: self.node, is_at_second_node, outgoing });

        let has_heartbeats = self.broker.lock().behaviour.has_heartbeats;
        let read_loop = async {
            let max_silence = if has_heartbeats {
                HEARTBEAT_TIMEOUT
            } else {
                Duration::MAX
            };
            let publishers = self.broker.lock().publishers.clone();
            let mut first_send_at = None;
            loop {
                let read = self.firewall.clone().run(BrokerFrame::read(&mut reader));
                let Ok(Some(frame)) = timeout(max_silence, read).await else {
                    break;
                };

                if frame.command == "SEND" {
                    let first_send_at = *first_send_at.get_or_insert_with(Instant::now);
                    if first_send_at.elapsed() >= ALARM_READ_TIME {
                        publishers.wait_until_open().await;
                    }
                }
                self.broker.lock().handle_frame(session_id, frame);
            }
        };
        let write_loop = async {
            loop {
                let frame = match timeout(HEARTBEAT_INTERVAL, frames.recv()).await {
                    Ok(Some(frame)) => frame,
                    Ok(None) => break,
                    Err(_) if has_heartbeats => b"\n".to_vec(),
                    Err(_) => continue,
                };
                self.firewall.wait_until_open().await;
                writer.write_all(&frame).await.ok();
            }
        };
        tokio::select! {
            biased;
            () = write_loop => {}
            () = read_loop => {}
        }

        self.broker.lock().close_session(session_id);

        // The client sees the end of the connection only once packets reach it.
        self.firewall.wait_until_open().await;
    }
}

impl SimulatedConnect for SimulatedBrokerConnector {
    async fn open_stream(&self, endpoint: &Endpoint) -> Result<DuplexStream, StompEndpointConnectError> {
        let unreachable = |kind: ErrorKind| UnreachableError {
            endpoint: endpoint.clone(),
            attempts: vec![(Some(SocketAddr::from(([127, 0, 0, 1], endpoint.port))), kind.into())],
        };
        if self.proxy.is_closed() {
            let reason = "connection refused".to_owned();
            return Err(ProxyError::ToProxy { proxy: "http://proxy:3128".to_owned(), reason }.into());
        }
        if timeout(CONNECT_TIMEOUT, self.firewall.wait_until_open())
            .await
            .is_err()
        {
            return Err(unreachable(ErrorKind::TimedOut).into());
        }
        if self.broker.lock().is_dead {
            return Err(unreachable(ErrorKind::ConnectionRefused).into());
        }

        let process = self.broker.lock().process.clone();
        let [client_stream, server_stream] = self.path.open_stream_pair();
        spawn_detached(process.run(self.clone().serve_session(server_stream, endpoint.host == "eu-2")));
        Ok(client_stream)
    }
}
