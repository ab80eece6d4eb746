//! The STOMP session state machine: a frame goes in and an action comes out. It does no I/O, and the caller passes in
//! the time.
//!
//! The session buffers the lines from SEND frames until the caller hands them to the intake, along with the RECEIPTs to
//! send once the lines are on disk. Replies that do not depend on the disk are buffered separately. For subscribers,
//! the caller supplies batches and the session turns them into MESSAGE frames.

mod subscriber;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use forwarder::remote_write::{LeftOut, is_request, to_lines};
use forwarder::stomp::Version;
use forwarder::wire::{self, Decoded, Knows, NewsFeed};
use line::Checked;
use spool::Delivery;
use tokio::time::Instant;

use super::frame::{Command, Frame, quoted};
use super::negotiate::{self, Beats};
use super::refusal::{Refusal, required};
use super::subscriptions::{Subscription, Subscriptions};
use super::transaction::{BufferedAck, Transactions};
use super::{Settings, encode, node_batch};
use crate::clients::budget::Share;
use crate::users::{Credentials, OtherNode, Peers, Permissions, TrustedPeer};

/// One session, from CONNECT to its last frame.
#[derive(Debug)]
pub(super) struct Session {
    settings: Arc<Settings>,
    number: u64,
    connected: bool,
    /// The result of the CONNECT, until the client is admitted.
    negotiated: Option<(Version, Beats)>,
    permissions: Permissions,
    version: Version,
    transactions: Transactions,
    subscriptions: Subscriptions<Delivery>,
    /// The session's slot in the server-wide subscriber limit, held while any subscription is open.
    subscriber_place: Share,
    /// The node at the other end. `None`: the client is not a node with a declared link, and its
    /// `packetboat-*` headers are ignored.
    peer: Option<TrustedPeer>,
    /// The `packetboat-node` header from CONNECT.
    node: Option<Vec<u8>>,
    /// The protocol features that the client supports, if it is a node.
    knows: Knows,
    /// Whether the client is a node, with or without a declared link.
    is_node: bool,
    /// The client's name, if it is a next hop of this agent and the topology expects no metrics from it.
    next_hop: Option<String>,
    /// This agent's backlog reports, piggybacked on MESSAGE frames to a node.
    news: NewsFeed,
    /// Lines from SEND frames that the caller has not collected yet, and their RECEIPTs.
    pub(super) gathered: Gathered,
    /// Frames that can be sent to the client immediately.
    pub(super) replies: Vec<u8>,
    /// The name of another mesh, if the client has sent lines that belong to it.
    pub(super) other_mesh: Option<String>,
}

/// Lines buffered for the intake, and the RECEIPTs to send once they are on disk.
#[derive(Debug, Default)]
pub(super) struct Gathered {
    /// The lines of each queue.
    pub(super) checked: Vec<Checked>,
    pub(super) receipts: Receipts,
}

/// Marks a RECEIPT that guarantees no durability, because its frame is part of an open transaction.
const BUFFERED: (&str, &[u8]) = ("packetboat-receipt", b"buffered");
/// The line buffer capacity that an idle session may retain, in bytes.
const ROOM_KEPT: usize = 4096;

/// A transaction that was committed.
#[derive(Debug)]
pub(super) struct CommittedTransaction {
    pub(super) lines: Gathered,
    /// The deliveries that were acknowledged in it.
    pub(super) acked: Vec<Delivery>,
}

/// RECEIPTs to send once the lines in their frames are on disk.
#[derive(Debug, Default)]
pub(super) struct Receipts {
    /// The frames, ready to be written.
    pub(super) frames: Vec<u8>,
    /// The `receipt` header of the first frame, for the ERROR that is sent if the commit fails.
    pub(super) first: Option<Vec<u8>>,
    /// The number of rejected lines that the first frame reports.
    pub(super) first_refused: u64,
}

/// The external state needed to process a frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameContext<'a> {
    pub(super) now: Instant,
    /// Seconds since the Unix epoch, for lines without a timestamp.
    pub(super) now_seconds: i64,
    /// Whether the spool is full, indexed by queue.
    pub(super) full: &'a [bool],
}

/// The caller's next step after a frame, in addition to collecting the buffered lines.
#[derive(Debug)]
pub(super) enum Action {
    /// Continue with the next frame.
    GoOn,
    /// Authenticate the client, then call [`Session::admitted`] or reject it.
    Admit(Credentials),
    /// The session is open. Start sending and expecting heartbeats.
    Open(Beats),
    /// Commit this transaction atomically and separately from the buffered lines, then write the receipt. The share
    /// accounts for the memory of its lines.
    Commit(CommittedTransaction, Share),
    /// Store a batch from another node, then write the receipt.
    Pass { queue: usize, peer: TrustedPeer, decoded: Decoded, receipts: Receipts },
    /// Process a watermark from another node.
    Watermark(TrustedPeer, Bytes),
    /// Start dispatching batches to this subscription.
    Subscribe(Subscription),
    /// Stop dispatching batches to the subscription with this number.
    Unsubscribe(u32),
    /// The client has acknowledged these deliveries. Write the receipt, if any, once the acknowledgement is on disk.
    Acked { deliveries: Vec<Delivery>, receipts: Receipts },
    /// The client has permanently rejected these batches. Set them aside.
    SetAside { deliveries: Vec<Delivery>, reason: String },
    /// Write these last frames and close, once everything before them is on disk and has its receipt.
    Close {
        last: Vec<u8>,
        /// `None` if the client sent DISCONNECT.
        why: Option<Refusal>,
    },
}

/// The caller's next step for a batch that was dispatched to a subscription.
#[derive(Debug)]
pub(super) enum Outgoing {
    /// Write this frame. A delivery that needs no acknowledgement is included, to be confirmed after the write.
    Message { frame: Vec<u8>, is_for_code: bool, done: Option<Delivery>, left_out: LeftOut },
    /// The batch is corrupt. Set it aside with this reason.
    Damaged(Delivery, String),
    /// The subscription has been closed in the meantime.
    Nobody,
}

impl Gathered {
    fn new(queue_count: usize) -> Self {
        let lines_by_queue = std::iter::repeat_with(Checked::default).take(queue_count).collect();
        Self { checked: lines_by_queue, ..Self::default() }
    }

    /// Total size of the valid lines.
    pub(super) fn lines_bytes(&self) -> usize {
        self.checked.iter().map(|buffer| buffer.lines.len()).sum()
    }

    /// Whether any empty buffer has excess capacity.
    pub(super) fn is_roomy(&self) -> bool {
        self.checked.iter().any(|buffer| buffer.is_empty() && buffer.lines.capacity() > ROOM_KEPT)
    }

    /// Frees the empty buffers.
    pub(super) fn release(&mut self) {
        for buffer in self.checked.iter_mut().filter(|buffer| buffer.is_empty()) {
            *buffer = Checked::default();
        }
    }
}

impl Session {
    /// `number` identifies the session. Open transactions are charged to `memory_share`, and the first subscription
    /// claims `subscriber_slot`.
    pub(super) fn new(
        settings: Arc<Settings>,
        number: u64,
        memory_share: Share,
        subscriber_slot: Share,
    ) -> Self {
        let queue_count = settings.destinations.len();
        let transactions = Transactions::new(&settings.limits, queue_count, memory_share);
        Self {
            number,
            connected: false,
            negotiated: None,
            permissions: Permissions::of_everybody(),
            // No escaping applies until CONNECTED is sent, which is the same as in STOMP 1.0.
            version: Version::V1_0,
            transactions,
            subscriptions: Subscriptions::new(),
            subscriber_place: subscriber_slot,
            peer: None,
            node: None,
            knows: Knows::default(),
            is_node: false,
            next_hop: None,
            news: settings.neighbours.news(),
            gathered: Gathered::new(queue_count),
            replies: Vec::new(),
            other_mesh: None,
            settings,
        }
    }

    pub(super) fn version(&self) -> Version {
        self.version
    }

    pub(super) fn is_connected(&self) -> bool {
        self.connected
    }

    /// Returns the queue that needs free space before `frame` can be processed, or `None` if the frame need not wait.
    ///
    /// Backpressure applies only to SEND, and only if the client has no open transaction or subscription. Ending a
    /// transaction frees memory and an ACK frees spool space, so the server must keep reading from those clients while
    /// the spool is full. It rejects their SENDs instead.
    pub(super) fn waits_for(&self, frame: &Frame<'_>, full_queues: &[bool]) -> Option<usize> {
        let is_draining = self.settings.is_draining;
        let has_backpressure = is_draining || full_queues.contains(&true);
        if !has_backpressure || frame.command != Command::Send || !self.connected {
            return None;
        }
        if self.watermark(frame).is_some() {
            return None;
        }

        // During a drain a SEND never waits long: its session is closed and its lines are counted as lost.
        let must_keep_reading =
            self.transactions.any_open() || (self.subscriptions.any_open() && !is_draining);
        if must_keep_reading {
            return None;
        }

        let queue = self.queue(frame).ok()?;
        if is_draining || full_queues[queue] { Some(queue) } else { None }
    }

    /// Returns the session's next deadline, and the error to send if it passes.
    pub(super) fn next_due(&self) -> Option<(Instant, Refusal)> {
        self.transactions.next_due()
    }

    /// Extends the transaction deadlines by the time for which the client was throttled.
    pub(super) fn was_slowed(&mut self, duration: Duration) {
        self.transactions.postpone(duration);
    }

    /// Processes the next frame of the client.
    pub(super) fn frame(&mut self, frame: &Frame<'_>, context: FrameContext<'_>) -> Action {
        let result = match frame.command {
            Command::Connect | Command::Stomp => self.connect(frame),
            command if !self.connected => Err(Refusal::NotConnected(command.as_str())),
            command if command != Command::Send && !frame.body.is_empty() && self.version > Version::V1_0 => {
                Err(Refusal::Body(command.as_str()))
            }
            Command::Send => self.send(frame, context),
            Command::Begin => self.begin(frame, context),
            Command::Commit => self.commit(frame, context),
            Command::Abort => self.abort(frame),
            Command::Disconnect => Ok(Action::Close { last: self.receipts(frame, 0).frames, why: None }),
            Command::Subscribe => self.subscribe(frame),
            Command::Unsubscribe => self.unsubscribe(frame),
            Command::Ack | Command::Nack => self.answer(frame),
        };

        match result {
            Ok(action) => action,
            Err(error) => self.reject_frame(frame, error),
        }
    }

    /// Reports `error` in the RECEIPT for `frame` if the client supports that, and closes the session otherwise.
    fn reject_frame(&mut self, frame: &Frame<'_>, error: Refusal) -> Action {
        let receipt_id = frame.header("receipt");

        if let Refusal::Batch(reason) = &error
            && receipt_id.is_some()
            && self.knows.refused_receipt
        {
            // The node sets this batch aside and continues with its other batches.
            let reason = encode::one_line(reason);
            self.reply(frame, Some(("packetboat-refused", reason.as_bytes())), 0);
            return Action::GoOn;
        }

        self.refuse(error, receipt_id.as_deref())
    }

    /// Closes the session with an ERROR. `receipt_id` is the `receipt` header of the offending frame.
    pub(super) fn refuse(&self, error: Refusal, receipt_id: Option<&[u8]>) -> Action {
        let extra_headers: &[(&str, &[u8])] = match error {
            // STOMP 1.2, "Protocol Negotiation": the ERROR lists the versions.
            Refusal::Version(_) => &[("version", b"1.0,1.1,1.2")],
            // This header makes a node set the batch aside even if it does not support rejection by RECEIPT.
            Refusal::Batch(_) => &[("packetboat-refused", b"batch")],
            _ => &[],
        };

        let mut final_frames = Vec::new();
        encode::error(self.version, &error.to_string(), receipt_id, extra_headers, &mut final_frames);
        Action::Close { last: final_frames, why: Some(error) }
    }

    fn connect(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        if self.connected || self.negotiated.is_some() {
            return Err(Refusal::Reconnected(frame.command.as_str()));
        }

        // During a drain, admit only clients that may fetch the backlog. A producer that cannot connect keeps its
        // metrics.
        let is_node = frame.header("packetboat-node").is_some();
        let may_fetch = self.settings.serves && (is_node || self.settings.needs_subscribers);
        if self.settings.is_draining && !may_fetch {
            return Err(Refusal::Drained);
        }

        let version = negotiate::version(frame)?;
        let heartbeats = negotiate::beats(frame, version, &self.settings)?;

        let owned_header = |name| frame.header(name).map(|value| value.into_owned());
        self.node = owned_header("packetboat-node");
        self.knows = Knows::read(&owned_header(wire::KNOWS).unwrap_or_default());
        self.negotiated = Some((version, heartbeats));
        Ok(Action::Admit(Credentials { login: owned_header("login"), passcode: owned_header("passcode") }))
    }

    /// Opens the session for a client that was admitted with `permissions`.
    pub(super) fn admitted(&mut self, permissions: Permissions) -> Action {
        let Some((version, heartbeats)) = self.negotiated.take() else { return Action::GoOn };
        self.version = version;
        self.connected = true;

        if let Err(error) = self.identify(permissions) {
            return self.refuse(error.into(), None);
        }
        if !self.is_node {
            // Only nodes may use dictionary encoding.
            self.knows.series = false;
        }

        self.queue_connected_frame();
        Action::Open(heartbeats)
    }

    /// Returns the value of the `packetboat-encodings` header for this client.
    fn offered_encodings(&self) -> String {
        // Only nodes with a link may send compressed frames. Other clients send plain lines.
        let body_encodings = if self.peer.is_some() { "plain,zstd,remote-write" } else { "plain" };

        let mut encodings = vec![body_encodings];
        if self.knows.series {
            encodings.push(wire::SERIES);
        }
        if self.knows.watermarks && self.is_node {
            encodings.push(wire::WATERMARKS);
        }
        encodings.join(",")
    }

    /// Queues the response to CONNECT (STOMP 1.2, "CONNECTED Frame").
    fn queue_connected_frame(&mut self) {
        let version = self.version;
        let encodings = self.offered_encodings();
        let session = format!("packetboat-{}", self.number);
        let offered_ms = self.settings.beats_offered.as_millis();
        let requested_ms = self.settings.beats_wished.as_millis();
        let heart_beat = format!("{offered_ms},{requested_ms}");

        let mut headers: Vec<(&str, &[u8])> = vec![
            ("version", version.as_str().as_bytes()),
            ("session", session.as_bytes()),
            ("server", concat!("packetboat/", env!("CARGO_PKG_VERSION")).as_bytes()),
            ("packetboat-wire", wire::WIRE_VERSION.as_bytes()),
            ("packetboat-encodings", encodings.as_bytes()),
            ("packetboat-node", self.settings.node.as_bytes()),
        ];
        if version > Version::V1_0 {
            headers.push(("heart-beat", heart_beat.as_bytes()));
        }

        encode::frame(version, "CONNECTED", &headers, b"", &mut self.replies);
    }

    /// Determines whether the client is a node, and its effective permissions.
    fn identify(&mut self, permissions: Permissions) -> Result<(), OtherNode> {
        let node = self.node.as_deref();
        self.is_node = Peers::is_node(&permissions, node);
        self.peer = self.settings.peers.trusted(&permissions, node)?;
        self.next_hop = if self.peer.is_some() {
            None
        } else {
            self.settings.next_hops.iter().find(|hop| node == Some(hop.as_bytes())).cloned()
        };

        // In addition to its user's permissions, a node may always send its self-metrics.
        self.permissions = match &self.peer {
            Some(peer) => peer.permissions().clone(),
            None => permissions,
        };
        Ok(())
    }

    /// Applies the settings of a reloaded topology. The caller must have collected all buffered lines. `permissions`
    /// are the client's new permissions, if it has logged in.
    pub(super) fn reloaded(
        &mut self,
        settings: Arc<Settings>,
        permissions: Option<Permissions>,
    ) -> Result<(), Refusal> {
        let old_settings = std::mem::replace(&mut self.settings, settings);
        let queues = &self.settings.destinations;
        let old_indexes: Vec<_> = queues
            .iter()
            .map(|name| old_settings.destinations.iter().position(|old_name| old_name == name))
            .collect();
        self.transactions.renumber(&old_indexes)?;
        self.gathered = Gathered::new(queues.len());
        self.news = self.settings.neighbours.news();

        let old_permissions = self.permissions.clone();
        let was_peer = self.is_peer();
        if let Some(permissions) = permissions {
            self.identify(permissions)?;
        }

        let has_new_permissions = self.permissions != old_permissions;
        if self.subscriptions.any_open() && (has_new_permissions || self.is_peer() != was_peer) {
            return Err(Refusal::Reloaded);
        }
        // An open transaction may contain lines that are no longer permitted.
        if self.transactions.any_open() && has_new_permissions {
            return Err(Refusal::TransactionPermissions);
        }
        Ok(())
    }

    /// Whether the client is another node with a declared link to this one.
    pub(super) fn is_peer(&self) -> bool {
        self.peer.is_some()
    }

    /// Whether both ends may send dictionary-encoded frames.
    pub(super) fn has_code(&self) -> bool {
        self.knows.series
    }

    /// Whether a batch has already passed through this node. Agents with different topologies can form a routing loop.
    fn has_been_here(&self, frame: &Frame<'_>) -> bool {
        let is_same_mesh =
            frame.header("packetboat-mesh").is_some_and(|mesh| *mesh == *self.settings.mesh.as_bytes());
        if !is_same_mesh {
            return false;
        }

        let Some(hops) = frame.header("packetboat-hops") else { return false };
        hops.split(|&byte| byte == b',').any(|hop| hop == self.settings.node.as_bytes())
    }

    fn send(&mut self, frame: &Frame<'_>, context: FrameContext<'_>) -> Result<Action, Refusal> {
        let queue = self.queue(frame)?;
        let destination = &self.settings.destinations[queue];
        if !self.permissions.may_send(destination) {
            return Err(self.not_allowed("SEND to", destination));
        }
        if let Some(action) = self.watermark(frame) {
            return Ok(action);
        }

        if let Some(node) = &self.next_hop {
            // Metrics would loop between the two agents.
            return Err(Refusal::NextHop(node.clone()));
        }
        if self.peer.is_none() && self.has_been_here(frame) {
            return Err(Refusal::Loop);
        }

        if self.settings.is_draining {
            return Err(Refusal::Drained);
        }
        if context.full[queue] {
            return Err(Refusal::SpoolFull);
        }

        if let Some(mesh) = frame.header("packetboat-mesh")
            && *mesh != *self.settings.mesh.as_bytes()
        {
            self.other_mesh = Some(quoted(&mesh));
        }
        if let Some(action) = self.pass(frame, queue, context)? {
            return Ok(action);
        }

        // From here on, the body is treated as a producer's plain lines.
        if let Some(encoding) = frame.header("content-encoding")
            && &*encoding != b"identity"
        {
            return Err(Refusal::ContentEncoding(quoted(&encoding)));
        }
        if let Some(name) = frame.header("transaction") {
            return self.send_in_transaction(&name, queue, frame, context);
        }
        Ok(self.gather(frame.body, queue, frame, context))
    }

    /// Returns the action for a SEND that carries only a watermark, which needs no spool space. A node's watermarks are
    /// ignored until its link is declared, for example by a reload.
    fn watermark(&self, frame: &Frame<'_>) -> Option<Action> {
        if !self.is_node || !frame.body.is_empty() || frame.header("receipt").is_some() {
            return None;
        }

        let watermark = wire::read_watermark(&frame.header(wire::WATERMARK)?);
        match &self.peer {
            Some(peer) => Some(Action::Watermark(peer.clone(), watermark)),
            None => Some(Action::GoOn),
        }
    }

    /// Validates and buffers the lines that a producer sent in `frame`.
    fn gather(&mut self, lines: &[u8], queue: usize, frame: &Frame<'_>, context: FrameContext<'_>) -> Action {
        let validator = self.rule();
        let buffer = &mut self.gathered.checked[queue];
        let rejected_lines = check(lines, validator, context, &self.permissions, buffer);

        self.gathered.receipts.add(self.version, frame, rejected_lines);
        Action::GoOn
    }

    /// Selects the line validator. Any node gets the lenient one, even without a declared link, because it has already
    /// issued receipts for its lines.
    fn rule(&self) -> Rule {
        if self.node.is_some() { line::check_accepted } else { line::check }
    }

    fn send_in_transaction(
        &mut self,
        name: &[u8],
        queue: usize,
        frame: &Frame<'_>,
        context: FrameContext<'_>,
    ) -> Result<Action, Refusal> {
        let validator = self.rule();
        let rejected_lines = self.transactions.add(name, queue, frame.body.len(), |buffer| {
            check(frame.body, validator, context, &self.permissions, buffer)
        })?;

        self.reply(frame, Some(BUFFERED), rejected_lines);
        Ok(Action::GoOn)
    }

    /// Processes a batch from another node. Returns `None` if the frame contains no batch, or if the client's
    /// `packetboat-*` headers are not trusted.
    fn pass(
        &mut self,
        frame: &Frame<'_>,
        queue: usize,
        context: FrameContext<'_>,
    ) -> Result<Option<Action>, Refusal> {
        if self.node.is_none() && self.peer.is_none() {
            return Ok(None);
        }
        self.knows.learn(|name| frame.header(name).is_some());

        let Some(peer) = self.peer.clone() else {
            // A node without a declared link sends plain lines. It deletes them even if the RECEIPT reports that all
            // were rejected.
            if frame.header("content-encoding").is_none() {
                self.permit(frame.body)?;
            }
            return Ok(None);
        };

        let Some(decoded) = node_batch::read(frame, &self.settings)? else { return Ok(None) };
        self.permit(&decoded.lines)?;
        if decoded.other_mesh.is_some() {
            // Node names may repeat across meshes, so the batch is accepted like a producer's lines.
            return Ok(Some(self.gather(&decoded.lines, queue, frame, context)));
        }
        Ok(Some(Action::Pass { queue, peer, decoded, receipts: self.receipts(frame, 0) }))
    }

    /// Rejects a batch if none of its lines are permitted. This indicates a missing permission, so the sending node
    /// keeps the batch until its user is granted that permission.
    fn permit(&self, body: &[u8]) -> Result<(), Refusal> {
        // Prefixes apply to lines, so a remote write request is converted first.
        let is_forbidden = if self.permissions.has_prefixes()
            && is_request(body)
            && let Ok((lines, _)) = to_lines(body)
        {
            self.permissions.allows_none(&lines)
        } else {
            self.permissions.allows_none(body)
        };
        if !is_forbidden {
            return Ok(());
        }

        let login = self.permissions.login().unwrap_or_default();
        Err(Refusal::Batch(format!("the `prefixes` of user `{login}` allow none of its metrics")))
    }

    /// Returns the index of the frame's destination queue.
    fn queue(&self, frame: &Frame<'_>) -> Result<usize, Refusal> {
        let queues = &self.settings.destinations;
        let destination = required(frame, "destination")?;
        if let Some(index) = queues.iter().position(|name| name.as_bytes() == &*destination) {
            return Ok(index);
        }

        let known_queues = queues.join(", ");
        if destination.starts_with(b"/topic/") {
            Err(Refusal::Topic { destination: quoted(&destination), known_queues })
        } else {
            Err(Refusal::Destination { destination: quoted(&destination), known_queues })
        }
    }

    fn not_allowed(&self, operation: &'static str, destination: &str) -> Refusal {
        let login = self.permissions.login().unwrap_or_default().to_owned();
        Refusal::NotAllowed { login, operation, destination: destination.to_owned() }
    }

    fn begin(&mut self, frame: &Frame<'_>, context: FrameContext<'_>) -> Result<Action, Refusal> {
        let name = required(frame, "transaction")?;
        self.transactions.begin(&name, context.now)?;
        self.reply(frame, None, 0);
        Ok(Action::GoOn)
    }

    fn commit(&mut self, frame: &Frame<'_>, context: FrameContext<'_>) -> Result<Action, Refusal> {
        let name = required(frame, "transaction")?;
        let transaction = self.transactions.end(&name)?;

        if self.settings.is_draining && transaction.checked.iter().any(|lines| !lines.is_empty()) {
            return Err(Refusal::Drained);
        }
        for (lines, &is_full) in transaction.checked.iter().zip(context.full) {
            if is_full && !lines.is_empty() {
                return Err(Refusal::SpoolFull);
            }
        }

        let rejected_lines = transaction.checked.iter().map(Checked::refused_count).sum();
        let receipts = self.receipts(frame, rejected_lines);

        let mut acked_deliveries = Vec::new();
        for BufferedAck { named: messages, is_ack } in transaction.answers {
            let deliveries = self.subscriptions.take(&messages);
            if is_ack {
                acked_deliveries.extend(deliveries);
            } else {
                for delivery in deliveries {
                    delivery.refused();
                }
            }
        }

        let lines = Gathered { checked: transaction.checked, receipts };
        Ok(Action::Commit(CommittedTransaction { lines, acked: acked_deliveries }, transaction.share))
    }

    fn abort(&mut self, frame: &Frame<'_>) -> Result<Action, Refusal> {
        let name = required(frame, "transaction")?;
        self.transactions.end(&name)?;
        self.reply(frame, None, 0);
        Ok(Action::GoOn)
    }

    /// Queues an immediate RECEIPT if `frame` requests one.
    fn reply(&mut self, frame: &Frame<'_>, extra_header: Option<(&str, &[u8])>, rejected_lines: u64) {
        if let Some(id) = frame.header("receipt") {
            encode::receipt(self.version, &id, extra_header, rejected_lines, &mut self.replies);
        }
    }

    /// Returns the RECEIPT for `frame`, if it requests one.
    fn receipts(&self, frame: &Frame<'_>, rejected_lines: u64) -> Receipts {
        let mut receipts = Receipts::default();
        receipts.add(self.version, frame, rejected_lines);
        receipts
    }
}

impl Receipts {
    /// Adds `rejected_lines` to the count that the first RECEIPT reports.
    pub(super) fn add_refused(&mut self, version: Version, rejected_lines: u64) {
        if rejected_lines == 0 {
            return;
        }
        let Some(id) = &self.first else { return };

        // Encode the current RECEIPT again, to find out how many bytes to replace.
        let mut old_frame = Vec::new();
        encode::receipt(version, id, None, self.first_refused, &mut old_frame);

        self.first_refused += rejected_lines;
        let mut new_frame = Vec::new();
        encode::receipt(version, id, None, self.first_refused, &mut new_frame);
        self.frames.splice(..old_frame.len(), new_frame);
    }

    /// Adds the RECEIPTs of later frames.
    pub(super) fn append(&mut self, later: Self) {
        if self.frames.is_empty() {
            *self = later;
        } else {
            self.frames.extend_from_slice(&later.frames);
        }
    }

    /// Adds a RECEIPT if `frame` requests one.
    fn add(&mut self, version: Version, frame: &Frame<'_>, rejected_lines: u64) {
        let Some(id) = frame.header("receipt") else { return };

        if self.frames.is_empty() {
            self.first = Some(id.to_vec());
            self.first_refused = rejected_lines;
        }
        encode::receipt(version, &id, None, rejected_lines, &mut self.frames);
    }
}

/// A line validator.
type Rule = fn(&[u8], i64, &mut Checked);

/// Validates the lines in `body` and checks their names against the sender's permissions. Returns the number of
/// rejected lines.
fn check(
    body: &[u8],
    validator: Rule,
    context: FrameContext<'_>,
    permissions: &Permissions,
    buffer: &mut Checked,
) -> u64 {
    let rejected_before = buffer.refused_count();
    let valid_before = buffer.count();

    validator(body, context.now_seconds, buffer);
    permissions.refuse_names(buffer, valid_before);

    buffer.refused_count() - rejected_before
}

#[cfg(test)]
mod tests;
