//! A STOMP broker that redelivers, reorders, expires and forgets. `tests/suites/interop/end_to_end_acks.rs` shows that the real
//! brokers behave the same way.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use forwarder::Connect;
use forwarder::stomp::{Connection, HandshakeError};
use parking_lot::Mutex;
use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::spawn_local;
use tokio::time::Instant;
use topology::model::reply_queue;

use crate::simulation::links::log_in;
use crate::simulation::network::World;

const DATA_QUEUE: &str = "/queue/graphite";

/// The settings and current faults of the broker.
#[derive(Debug, Clone, Default)]
pub(super) struct Behaviour {
    pub(super) has_priorities: bool,
    /// Whether unacknowledged messages return to the back of the queue, as in RabbitMQ 3 quorum queues.
    pub(super) requeues_at_back: bool,
    /// Whether a message may overtake a few others.
    pub(super) reorders: bool,
    pub(super) ttl: Option<Duration>,
    /// The percentage of messages that go to a subscriber that never replies.
    pub(super) stolen_percent: u8,
    pub(super) lost_replies_percent: u8,
    /// The nodes that may not use the reply queues.
    pub(super) forbidden: BTreeSet<String>,
    /// The agent for whose reply queue there are no receipts, as in RabbitMQ 4.4 if the queue does not exist.
    pub(super) without_reply_queue: Option<&'static str>,
}

#[derive(Default)]
pub(super) struct Broker {
    pub(super) behaviour: Behaviour,
    /// The nodes that cannot connect.
    unreachable: BTreeSet<String>,
    queues: BTreeMap<String, VecDeque<Frame>>,
    /// The node and the outgoing frames of each session.
    sessions: BTreeMap<u64, (String, mpsc::Sender<Vec<u8>>)>,
    /// In the order of their next turn.
    subscriptions: VecDeque<Subscription>,
    last_id: u64,
}

struct Subscription {
    session: u64,
    request: Frame,
    unacked: BTreeMap<u64, Frame>,
}

/// A frame from a client. Its header values stay escaped.
struct Frame {
    command: String,
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
    at: Instant,
}

impl Frame {
    async fn read(from: &mut (impl AsyncBufRead + Unpin)) -> Option<Self> {
        let (mut lines, mut headers) = (from.lines(), BTreeMap::new());
        let command = lines.next_line().await.ok()??;
        while !command.is_empty()
            && let Some((name, value)) = lines.next_line().await.ok()??.split_once(':')
        {
            headers.entry(name.to_owned()).or_insert_with(|| value.to_owned());
        }
        let mut body = vec![0; headers.get("content-length").map_or(0, |it| it.parse().unwrap())];
        from.read_exact(&mut body).await.ok()?;
        assert!(command.is_empty() || from.read_u8().await.ok()? == 0);
        Some(Self { command, headers, body, at: Instant::now() })
    }

    fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    fn as_message(&self, id: u64, subscription: &str) -> Vec<u8> {
        let headers = self.headers.iter().flat_map(|(name, value)| [name, ":", value, "\n"]);
        let head = format!(
            "MESSAGE\nmessage-id:{id}\nack:{id}\nsubscription:{subscription}\n{}\n",
            String::from_iter(headers)
        );
        [head.as_bytes(), &self.body, b"\0"].concat()
    }
}

impl Broker {
    /// The number of metrics that are waiting for a subscriber.
    pub(super) fn queued_lines(&self) -> usize {
        self.queues
            .get(DATA_QUEUE)
            .into_iter()
            .flatten()
            .filter_map(|it| it.header("packetboat-count").parse::<usize>().ok())
            .sum()
    }

    /// Deletes the queued messages of all queues.
    pub(super) fn purge(&mut self) {
        self.queues.clear();
    }

    /// Publishes the reply `json` to `agent`, as any user of the broker could.
    pub(super) fn forge_reply(&mut self, agent: &str, json: &str) {
        let body = zstd::bulk::compress(json.as_bytes(), 1).unwrap();
        let headers =
            [("destination", reply_queue("sim", agent)), ("content-length", body.len().to_string())];
        let headers = headers.map(|(name, value)| (name.to_owned(), value)).into();
        self.publish(Frame { command: "SEND".to_owned(), headers, body, at: Instant::now() }, true);
        self.dispatch();
    }

    /// Closes the sessions of `node`, and rejects new ones until [`Self::restore`].
    pub(super) fn cut(&mut self, node: &str) {
        self.unreachable.insert(node.to_owned());
        for session in Vec::from_iter(self.sessions.iter().filter(|(_, it)| it.0 == node).map(|(id, _)| *id))
        {
            self.close(session);
        }
    }

    pub(super) fn restore(&mut self) {
        self.unreachable.clear();
    }

    fn close(&mut self, session: u64) {
        self.sessions.remove(&session);
        self.unsubscribe(|it| it.session == session);
    }

    fn unsubscribe(&mut self, is_ended: impl Fn(&Subscription) -> bool) {
        let ended: VecDeque<_>;
        (ended, self.subscriptions) = self.subscriptions.drain(..).partition(is_ended);
        for message in BTreeMap::from_iter(ended.into_iter().flat_map(|it| it.unacked)).into_values().rev() {
            let queue = self.queues.entry(message.header("destination").to_owned()).or_default();
            queue.insert(if self.behaviour.requeues_at_back { queue.len() } else { 0 }, message);
        }
        self.dispatch();
    }

    fn handle(&mut self, session: u64, mut frame: Frame) {
        let Some((node, out)) = self.sessions.get(&session).cloned() else { return };
        let respond = |text: &str| drop(out.try_send(format!("{text}\n\n\0").into()));
        let (receipt, is_reply) =
            (frame.headers.remove("receipt"), frame.header("destination").contains(".acks."));
        match &*frame.command {
            _ if is_reply && self.behaviour.forbidden.contains(&node) => {
                respond("ERROR\nmessage:ACCESS_REFUSED")
            }
            "CONNECT" => respond("CONNECTED\nversion:1.2\nserver:simulated"),
            "SEND"
                if self
                    .behaviour
                    .without_reply_queue
                    .is_some_and(|agent| frame.header("destination").ends_with(agent)) =>
            {
                return;
            }
            "SEND" => self.publish(frame, is_reply),
            "SUBSCRIBE" => self.subscriptions.push_back(Subscription {
                session,
                request: frame,
                unacked: BTreeMap::new(),
            }),
            "UNSUBSCRIBE" => {
                self.unsubscribe(|it| it.session == session && it.request.header("id") == frame.header("id"))
            }
            "ACK" => self
                .subscriptions
                .iter_mut()
                .for_each(|it| drop(it.unacked.remove(&frame.header("id").parse().unwrap()))),
            _ => {}
        }
        receipt.iter().for_each(|id| respond(&format!("RECEIPT\nreceipt-id:{id}")));
        self.dispatch();
    }

    fn publish(&mut self, message: Frame, is_reply: bool) {
        let Behaviour { has_priorities, reorders, stolen_percent, lost_replies_percent, .. } = self.behaviour;
        if fastrand::u8(..100) < if is_reply { lost_replies_percent } else { stolen_percent } {
            return;
        }
        let queue = self.queues.entry(message.header("destination").to_owned()).or_default();
        let is_overtaken = |it: &&Frame| has_priorities && it.header("priority") < message.header("priority");
        let overtaken = queue.iter().rev().take_while(is_overtaken).count();
        let overtaken = overtaken + if reorders && !has_priorities { fastrand::usize(..2) } else { 0 };
        queue.insert(queue.len().saturating_sub(overtaken), message);
    }

    /// Hands messages to the subscriptions in turn, up to their prefetch.
    fn dispatch(&mut self) {
        for (name, queue) in &mut self.queues {
            while queue.front().zip(self.behaviour.ttl).is_some_and(|(it, ttl)| it.at.elapsed() > ttl) {
                queue.pop_front();
            }
            let has_credit = |it: &Subscription| {
                it.request.header("destination") == name
                    && it.unacked.len() < it.request.header("prefetch-count").parse().unwrap()
            };
            while let Some(next) = self.subscriptions.iter().position(has_credit)
                && let Some(message) = queue.pop_front()
            {
                let mut subscription = self.subscriptions.remove(next).unwrap();
                self.last_id += 1;
                drop(
                    self.sessions[&subscription.session]
                        .1
                        .try_send(message.as_message(self.last_id, subscription.request.header("id"))),
                );
                subscription.unacked.insert(self.last_id, message);
                self.subscriptions.push_back(subscription);
            }
        }
    }
}

/// Opens the sessions of `node`, with the latency of `path`.
#[derive(Clone)]
pub(super) struct Dialler {
    pub(super) broker: Arc<Mutex<Broker>>,
    pub(super) path: World,
    pub(super) node: String,
}

impl Dialler {
    async fn serve(self, stream: DuplexStream) {
        let ((from, mut to), (out, mut frames)) = (tokio::io::split(stream), mpsc::channel(1_000_000));
        let (mut from, session) = (BufReader::new(from), fastrand::u64(..));
        if self.broker.lock().unreachable.contains(&self.node) {
            return;
        }
        self.broker.lock().sessions.insert(session, (self.node, out));
        let reading = async {
            while let Some(frame) = Frame::read(&mut from).await {
                self.broker.lock().handle(session, frame);
            }
        };
        let writing = async {
            while let Some(frame) = frames.recv().await {
                to.write_all(&frame).await.ok();
            }
        };
        tokio::select! {
            biased;
            () = writing => {}
            () = reading => {}
        }
        self.broker.lock().close(session);
    }
}

impl Connect for Dialler {
    type Session = Connection<DuplexStream>;
    type Error = HandshakeError;

    async fn connect(&mut self) -> Result<Self::Session, HandshakeError> {
        let [near, far] = self.path.pipe();
        spawn_local(self.clone().serve(far));
        log_in(near, &self.node).await
    }
}
