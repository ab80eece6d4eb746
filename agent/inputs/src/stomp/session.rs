//! The STOMP session state machine: a frame goes in and an action comes out. It does no I/O, and the caller passes in
//! the time.
//!
//! The session buffers the lines from SEND frames until the caller hands them to the intake, along with the RECEIPTs to
//! send once the lines are on disk. Replies that do not depend on the disk are buffered separately. For subscribers,
//! the caller supplies batches and the session turns them into MESSAGE frames.
//!
//! There are three levels of trust in a client that presents itself as another agent:
//!
//! - It *claims* a node name by sending `packetboat-node` with CONNECT. Its lines get the lenient validator.
//! - It is a *node* if its user belongs to a node or, on an agent without users, if it claims a name. It may then
//!   subscribe to batches in the wire format.
//! - It is a *peer* if the topology also declares its link to this agent. Only a peer's SENDs are decoded as batches,
//!   and only its watermarks are applied.

mod connect;
mod receipts;
mod subscriber;

use std::sync::Arc;
use std::time::Duration;

use access::clients::budget::ResourceBudgetShare;
use access::users::{Permissions, PresentedCredentials, TrustedPeer};
use bytes::Bytes;
use forwarder::remote_write::{LineConversionOmissions, chunk_to_lines, is_remote_write_chunk};
use forwarder::stomp::StompVersion;
use forwarder::wire::{self, DecodedWireBatch, OwnStatusFeed};
use line::{RejectionReason, ValidatedLines};
use spool::SubscriberDelivery;
use tokio::time::Instant;

use self::receipts::BUFFERED_RECEIPT_HEADER;
pub(super) use self::receipts::ReceiptFrames;
use super::error::{StompSessionRejection, required_header};
use super::frame::{ClientFrame, StompClientCommand, redacted_excerpt};
use super::negotiate::NegotiatedHeartbeats;
use super::subscriptions::{ClientSubscription, SessionSubscriptions};
use super::transaction::{SessionTransactions, TransactionAckOrNack};
use super::{StompServerSettings, encode, node_batch};

/// One session, from CONNECT to its last frame.
#[derive(Debug)]
pub(super) struct StompServerSession {
    settings: Arc<StompServerSettings>,
    number: u64,
    is_connected: bool,
    /// The result of the CONNECT, until the client is admitted.
    negotiated: Option<(StompVersion, NegotiatedHeartbeats)>,
    permissions: Permissions,
    version: StompVersion,
    transactions: SessionTransactions,
    subscriptions: SessionSubscriptions<SubscriberDelivery>,
    /// The session's slot in the server-wide subscriber limit, held while any subscription is open.
    subscriber_slot: ResourceBudgetShare,
    /// The node at the other end. `None`: the client is not a node with a declared link, and its
    /// `packetboat-*` headers are ignored.
    peer: Option<TrustedPeer>,
    /// The `packetboat-node` header from CONNECT.
    claimed_node: Option<Vec<u8>>,
    /// Whether the client is a node that has claimed a name. Only then may both ends send dictionary-encoded frames.
    pub(super) has_dictionary_encoding: bool,
    /// Whether the client is a node, with or without a declared link.
    is_node: bool,
    /// The client's name, if it is a next hop of this agent and the topology expects no metrics from it.
    next_hop: Option<String>,
    /// This agent's backlog reports, piggybacked on MESSAGE frames to a node.
    sender_status: OwnStatusFeed,
    /// Lines from SEND frames that the caller has not collected yet, and their RECEIPTs.
    pub(super) buffered_lines: PendingLinesAndReceipts,
    /// Frames that can be sent to the client immediately.
    pub(super) replies: Vec<u8>,
    /// The name of another mesh, if the client has sent lines that belong to it.
    pub(super) other_mesh: Option<String>,
}

/// Lines buffered for the intake, and the RECEIPTs to send once they are on disk.
#[derive(Debug, Default)]
pub(super) struct PendingLinesAndReceipts {
    /// The lines of each queue.
    pub(super) lines_by_queue: Vec<ValidatedLines>,
    pub(super) receipts: ReceiptFrames,
}

/// The values of `content-encoding` for bodies that are not lines. Many programs put a character set there instead.
const BINARY_ENCODINGS: [&str; 14] = [
    "base64",
    "br",
    "bzip2",
    "columnar",
    "compress",
    "deflate",
    "gzip",
    "lz4",
    "remote-write",
    "series",
    "snappy",
    "x-gzip",
    "zlib",
    "zstd",
];

/// The line buffer capacity that an idle session may retain, in bytes.
const MAX_IDLE_BUFFER_CAPACITY: usize = 4096;

/// A transaction for which the client has sent COMMIT. It is not on disk yet.
#[derive(Debug)]
pub(super) struct TransactionToCommit {
    pub(super) lines: PendingLinesAndReceipts,
    /// The deliveries that were acknowledged in it.
    pub(super) acked_deliveries: Vec<SubscriberDelivery>,
}

/// The external state needed to process a frame.
#[derive(Debug, Clone, Copy)]
pub(super) struct FrameHandlingContext<'a> {
    pub(super) now: Instant,
    /// Seconds since the Unix epoch, for lines without a timestamp.
    pub(super) now_seconds: i64,
    /// Whether the spool is full, indexed by queue.
    pub(super) full_queues: &'a [bool],
}

/// The caller's next step after a frame, in addition to collecting the buffered lines.
#[derive(Debug)]
pub(super) enum StompSessionAction {
    /// Continue with the next frame.
    Continue,
    /// Authenticate the client, then call [`StompServerSession::on_authenticated`] or reject it.
    Authenticate(PresentedCredentials),
    /// The session is open. Start sending and expecting heartbeats.
    Open(NegotiatedHeartbeats),
    /// Commit this transaction atomically and separately from the buffered lines, then write the receipt. The share
    /// accounts for the memory of its lines.
    Commit(TransactionToCommit, ResourceBudgetShare),
    /// Store a batch from another node, then write the receipt.
    StorePeerBatch { queue: usize, peer: TrustedPeer, decoded: DecodedWireBatch, receipts: ReceiptFrames },
    /// Process a watermark from another node.
    ApplyWatermark(TrustedPeer, Bytes),
    /// Start dispatching batches to this subscription.
    Subscribe(ClientSubscription),
    /// Stop dispatching batches to the subscription with this number.
    Unsubscribe(u32),
    /// The client has acknowledged these deliveries. Write the receipt, if any, once the acknowledgement is on disk.
    Confirm { deliveries: Vec<SubscriberDelivery>, receipts: ReceiptFrames },
    /// The client has permanently rejected these batches. Set them aside.
    SetAside { deliveries: Vec<SubscriberDelivery>, reason: String },
    /// Write these last frames and close, once everything before them is on disk and has its receipt.
    Close {
        final_frames: Vec<u8>,
        /// `None` if the client sent DISCONNECT.
        error: Option<StompSessionRejection>,
    },
}

/// The caller's next step for a batch that was dispatched to a subscription.
#[derive(Debug)]
pub(super) enum SubscriberDeliveryAction {
    /// Write this frame. A delivery that needs no acknowledgement is included, to be confirmed after the write.
    Message {
        frame: Vec<u8>,
        needs_encoded_frame: bool,
        auto_ack: Option<SubscriberDelivery>,
        omitted_samples: LineConversionOmissions,
    },
    /// The batch is corrupt. Set it aside with this reason.
    Corrupt(SubscriberDelivery, String),
    /// The subscription has been closed in the meantime.
    SubscriptionClosed,
}

impl PendingLinesAndReceipts {
    fn new(queue_count: usize) -> Self {
        let lines_by_queue = std::iter::repeat_with(ValidatedLines::default)
            .take(queue_count)
            .collect();
        Self { lines_by_queue, ..Self::default() }
    }

    /// Total size of the valid lines.
    pub(super) fn valid_line_bytes(&self) -> usize {
        self.lines_by_queue.iter().map(|buffer| buffer.text.len()).sum()
    }

    /// Whether any empty buffer has excess capacity.
    pub(super) fn has_excess_capacity(&self) -> bool {
        self.lines_by_queue
            .iter()
            .any(|buffer| buffer.is_empty() && buffer.text.capacity() > MAX_IDLE_BUFFER_CAPACITY)
    }

    /// Frees the empty buffers.
    pub(super) fn free_empty_buffers(&mut self) {
        for buffer in self.lines_by_queue.iter_mut().filter(|buffer| buffer.is_empty()) {
            *buffer = ValidatedLines::default();
        }
    }
}

impl StompServerSession {
    /// `number` identifies the session. Open transactions are charged to `memory_share`, and the first subscription
    /// claims `subscriber_slot`.
    pub(super) fn new(
        settings: Arc<StompServerSettings>,
        number: u64,
        memory_share: ResourceBudgetShare,
        subscriber_slot: ResourceBudgetShare,
    ) -> Self {
        let queue_count = settings.destinations.len();
        let transactions = SessionTransactions::new(&settings.limits, queue_count, memory_share);
        Self {
            number,
            is_connected: false,
            negotiated: None,
            permissions: Permissions::unrestricted(),
            // No escaping applies until CONNECTED is sent, which is the same as in STOMP 1.0.
            version: StompVersion::V1_0,
            transactions,
            subscriptions: SessionSubscriptions::new(),
            subscriber_slot,
            peer: None,
            claimed_node: None,
            has_dictionary_encoding: false,
            is_node: false,
            next_hop: None,
            sender_status: settings.peer_tracker.sender_status_feed(),
            buffered_lines: PendingLinesAndReceipts::new(queue_count),
            replies: Vec::new(),
            other_mesh: None,
            settings,
        }
    }

    pub(super) fn version(&self) -> StompVersion {
        self.version
    }

    pub(super) fn is_connected(&self) -> bool {
        self.is_connected
    }

    /// Returns the queue that needs free space before `frame` can be processed, or `None` if the frame need not wait.
    ///
    /// Backpressure applies only to SEND, and only if the client has no open transaction or subscription. Ending a
    /// transaction frees memory and an ACK frees spool space, so the server must keep reading from those clients while
    /// the spool is full. It rejects their SENDs instead.
    pub(super) fn queue_awaiting_capacity(
        &self,
        frame: &ClientFrame<'_>,
        full_queues: &[bool],
    ) -> Option<usize> {
        let is_draining = self.settings.is_draining;
        let has_backpressure = is_draining || full_queues.contains(&true);
        if !has_backpressure || frame.command != StompClientCommand::Send || !self.is_connected {
            return None;
        }
        if self.action_if_watermark_only(frame).is_some() {
            return None;
        }

        // During a drain a SEND never waits long: its session is closed and its lines are counted as lost.
        let must_keep_reading =
            self.transactions.is_any_open() || (self.subscriptions.is_any_open() && !is_draining);
        if must_keep_reading {
            return None;
        }

        let queue = self.destination_index(frame).ok()?;
        if is_draining || full_queues[queue] {
            Some(queue)
        } else {
            None
        }
    }

    /// Returns the session's next deadline, and the error to send if it passes.
    pub(super) fn next_transaction_deadline(&self) -> Option<(Instant, StompSessionRejection)> {
        self.transactions.next_deadline()
    }

    /// Extends the transaction deadlines by the time for which the client was throttled.
    pub(super) fn extend_transaction_deadlines(&mut self, duration: Duration) {
        self.transactions.extend_deadlines(duration);
    }

    /// Processes the next frame of the client.
    pub(super) fn on_frame(
        &mut self,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> StompSessionAction {
        let result = match frame.command {
            StompClientCommand::Connect | StompClientCommand::Stomp => self.on_connect(frame),
            command if !self.is_connected => Err(StompSessionRejection::NotConnected(command.as_str())),
            command
                if command != StompClientCommand::Send
                    && !frame.body.is_empty()
                    && self.version > StompVersion::V1_0 =>
            {
                Err(StompSessionRejection::UnexpectedBody(command.as_str()))
            }
            StompClientCommand::Send => self.on_send(frame, context),
            StompClientCommand::Begin => self.on_begin(frame, context),
            StompClientCommand::Commit => self.on_commit(frame, context),
            StompClientCommand::Abort => self.on_abort(frame),
            StompClientCommand::Disconnect => Ok(StompSessionAction::Close {
                final_frames: self.build_receipt(frame, 0).frames,
                error: None,
            }),
            StompClientCommand::Subscribe => self.on_subscribe(frame),
            StompClientCommand::Unsubscribe => self.on_unsubscribe(frame),
            StompClientCommand::Ack | StompClientCommand::Nack => self.on_ack_or_nack(frame),
        };

        match result {
            Ok(action) => action,
            Err(error) => self.reject_frame(frame, error),
        }
    }

    /// Reports `error` in the RECEIPT for `frame` if it rejects a node's batch, and closes the session otherwise.
    fn reject_frame(&mut self, frame: &ClientFrame<'_>, error: StompSessionRejection) -> StompSessionAction {
        let receipt_id = frame.header("receipt");

        if let StompSessionRejection::BatchRejected(reason) = &error
            && receipt_id.is_some()
            && self.claimed_node.is_some()
        {
            // The node sets this batch aside and continues with its other batches.
            let reason = encode::replace_control_chars(reason);
            self.queue_immediate_receipt(frame, Some(("packetboat-refused", reason.as_bytes())), 0);
            return StompSessionAction::Continue;
        }

        if frame.command == StompClientCommand::Send && self.loses_lines_after(&error) {
            self.reject_lines(frame.body);
        }

        self.error_close_action(error, receipt_id.as_deref())
    }

    /// Whether the lines that `error` cuts off are gone. A node sends them again, as should a producer after a temporary
    /// error.
    pub(super) fn loses_lines_after(&self, error: &StompSessionRejection) -> bool {
        use StompSessionRejection::{Drained, SpoolFull, Stopping};

        let is_producer = self.is_connected && self.claimed_node.is_none() && self.peer.is_none();
        is_producer && !matches!(error, SpoolFull | Drained | Stopping)
    }

    /// Counts the lines in `text` as rejected, and keeps them as dead letters.
    pub(super) fn reject_lines(&mut self, text: &[u8]) {
        if let Some(buffer) = self.buffered_lines.lines_by_queue.first_mut() {
            line::reject_lines(text, RejectionReason::Frame, buffer);
        }
    }

    /// Returns the action that closes the session with an ERROR. `receipt_id` is the `receipt` header of the offending
    /// frame.
    pub(super) fn error_close_action(
        &self,
        error: StompSessionRejection,
        receipt_id: Option<&[u8]>,
    ) -> StompSessionAction {
        let extra_headers: &[(&str, &[u8])] = match error {
            // STOMP 1.2, "Protocol Negotiation": the ERROR lists the versions.
            StompSessionRejection::NoCommonVersion(_) => &[("version", b"1.0,1.1,1.2")],
            _ => &[],
        };

        let mut final_frames = Vec::new();
        encode::append_error_frame(
            self.version,
            &error.to_string(),
            receipt_id,
            extra_headers,
            &mut final_frames,
        );
        StompSessionAction::Close { final_frames, error: Some(error) }
    }

    /// Whether the client is another node with a declared link to this one.
    pub(super) fn is_peer(&self) -> bool {
        self.peer.is_some()
    }

    /// Whether a batch has already passed through this node. Agents with different topologies can form a routing loop.
    fn is_routing_loop(&self, frame: &ClientFrame<'_>) -> bool {
        let is_same_mesh = frame
            .header("packetboat-mesh")
            .is_some_and(|mesh| *mesh == *self.settings.mesh.as_bytes());
        if !is_same_mesh {
            return false;
        }

        let Some(hops) = frame.header("packetboat-hops") else {
            return false;
        };
        hops.split(|&byte| byte == b',')
            .any(|hop| hop == self.settings.node.as_bytes())
    }

    fn on_send(
        &mut self,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let queue = self.destination_index(frame)?;
        let destination = &self.settings.destinations[queue];
        if !self.permissions.may_send(destination) {
            return Err(self.permission_error("SEND to", destination));
        }
        if let Some(action) = self.action_if_watermark_only(frame) {
            return Ok(action);
        }

        if let Some(node) = &self.next_hop {
            // Metrics would loop between the two agents.
            return Err(StompSessionRejection::SenderIsNextHop(node.clone()));
        }
        if self.peer.is_none() && self.is_routing_loop(frame) {
            return Err(StompSessionRejection::RoutingLoop);
        }

        if self.settings.is_draining {
            return Err(StompSessionRejection::Drained);
        }
        if context.full_queues[queue] {
            return Err(StompSessionRejection::SpoolFull);
        }

        if let Some(mesh) = frame.header("packetboat-mesh")
            && *mesh != *self.settings.mesh.as_bytes()
        {
            self.other_mesh = Some(redacted_excerpt(&mesh));
        }
        if let Some(action) = self.process_if_peer_batch(frame, queue, context)? {
            return Ok(action);
        }

        // From here on, the body is treated as a producer's plain lines.
        if let Some(encoding) = frame.header("content-encoding")
            && (self.claimed_node.is_some() && &*encoding != b"identity"
                || BINARY_ENCODINGS
                    .iter()
                    .any(|name| encoding.eq_ignore_ascii_case(name.as_bytes())))
        {
            return Err(StompSessionRejection::UnsupportedEncoding(redacted_excerpt(&encoding)));
        }
        if let Some(name) = frame.header("transaction") {
            return self.buffer_in_transaction(&name, queue, frame, context);
        }
        Ok(self.validate_and_buffer_lines(frame.body, queue, frame, context))
    }

    /// Returns the action for a SEND that carries only a watermark, which needs no spool space. A node's watermarks are
    /// ignored until its link is declared, for example by a reload.
    fn action_if_watermark_only(&self, frame: &ClientFrame<'_>) -> Option<StompSessionAction> {
        if !self.is_node || !frame.body.is_empty() || frame.header("receipt").is_some() {
            return None;
        }

        let watermark = wire::decode_watermark_header(&frame.header(wire::WATERMARK_HEADER)?);
        match &self.peer {
            Some(peer) => Some(StompSessionAction::ApplyWatermark(peer.clone(), watermark)),
            None => Some(StompSessionAction::Continue),
        }
    }

    /// Validates and buffers the lines that a producer sent in `frame`.
    fn validate_and_buffer_lines(
        &mut self,
        lines: &[u8],
        queue: usize,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> StompSessionAction {
        let validator = self.line_validator();
        let buffer = &mut self.buffered_lines.lines_by_queue[queue];
        let rejected_lines =
            validate_and_count_rejected(lines, validator, context, &self.permissions, buffer);

        self.buffered_lines
            .receipts
            .add_if_requested(self.version, frame, rejected_lines);
        StompSessionAction::Continue
    }

    /// Selects the line validator. Any node gets the lenient one, even without a declared link, because it has already
    /// issued receipts for its lines.
    fn line_validator(&self) -> LineValidatorFn {
        if self.claimed_node.is_some() {
            line::validate_accepted_lines
        } else {
            line::validate_lines
        }
    }

    fn buffer_in_transaction(
        &mut self,
        name: &[u8],
        queue: usize,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let validator = self.line_validator();
        let rejected_lines =
            self.transactions
                .add_lines_and_count_rejected(name, queue, frame.body.len(), |buffer| {
                    validate_and_count_rejected(frame.body, validator, context, &self.permissions, buffer)
                })?;

        self.queue_immediate_receipt(frame, Some(BUFFERED_RECEIPT_HEADER), rejected_lines);
        Ok(StompSessionAction::Continue)
    }

    /// Processes a batch from another node. Returns `None` if the frame contains no batch, or if the client's
    /// `packetboat-*` headers are not trusted.
    fn process_if_peer_batch(
        &mut self,
        frame: &ClientFrame<'_>,
        queue: usize,
        context: FrameHandlingContext<'_>,
    ) -> Result<Option<StompSessionAction>, StompSessionRejection> {
        if self.claimed_node.is_none() && self.peer.is_none() {
            return Ok(None);
        }

        let Some(peer) = self.peer.clone() else {
            // A node without a declared link sends plain lines. It deletes them even if the RECEIPT reports that all
            // were rejected.
            if frame.header("content-encoding").is_none() {
                self.check_any_line_permitted(frame.body)?;
            }
            return Ok(None);
        };

        let Some(decoded) = node_batch::decode_batch(frame, &self.settings)? else {
            return Ok(None);
        };
        self.check_any_line_permitted(&decoded.content)?;
        if decoded.other_mesh.is_some() {
            // Node names may repeat across meshes, so the batch is accepted like a producer's lines.
            return Ok(Some(self.validate_and_buffer_lines(&decoded.content, queue, frame, context)));
        }
        Ok(Some(StompSessionAction::StorePeerBatch {
            queue,
            peer,
            decoded,
            receipts: self.build_receipt(frame, 0),
        }))
    }

    /// Rejects a batch if none of its lines are permitted. This indicates a missing permission, so the sending node
    /// keeps the batch until its user is granted that permission.
    fn check_any_line_permitted(&self, body: &[u8]) -> Result<(), StompSessionRejection> {
        // Prefixes apply to lines, so a remote write request is converted first.
        let is_forbidden = if self.permissions.restricts_metric_names()
            && is_remote_write_chunk(body)
            && let Ok((lines, _)) = chunk_to_lines(body)
        {
            self.permissions.forbids_all_lines(&lines)
        } else {
            self.permissions.forbids_all_lines(body)
        };
        if !is_forbidden {
            return Ok(());
        }

        let login = self.permissions.login().unwrap_or_default();
        Err(StompSessionRejection::BatchRejected(format!(
            "the `prefixes` of user `{login}` allow none of its metrics"
        )))
    }

    /// Returns the index of the frame's destination queue.
    fn destination_index(&self, frame: &ClientFrame<'_>) -> Result<usize, StompSessionRejection> {
        let queues = &self.settings.destinations;
        let destination = required_header(frame, "destination")?;
        let exact_match = queues.iter().position(|name| name.as_bytes() == &*destination);
        let is_same_queue =
            |name: &String| strip_queue_prefix(name.as_bytes()) == strip_queue_prefix(&destination);
        if let Some(index) = exact_match.or_else(|| queues.iter().position(is_same_queue)) {
            return Ok(index);
        }

        let known_queues = queues.join(", ");
        if destination.starts_with(b"/topic/") {
            Err(StompSessionRejection::UnsupportedTopic {
                destination: redacted_excerpt(&destination),
                known_queues,
            })
        } else {
            Err(StompSessionRejection::UnknownDestination {
                destination: redacted_excerpt(&destination),
                known_queues,
            })
        }
    }

    fn permission_error(&self, operation: &'static str, destination: &str) -> StompSessionRejection {
        let login = self.permissions.login().unwrap_or_default().to_owned();
        StompSessionRejection::PermissionDenied { login, operation, destination: destination.to_owned() }
    }

    fn on_begin(
        &mut self,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let name = required_header(frame, "transaction")?;
        self.transactions.begin(&name, context.now)?;
        self.queue_plain_receipt(frame);
        Ok(StompSessionAction::Continue)
    }

    fn on_commit(
        &mut self,
        frame: &ClientFrame<'_>,
        context: FrameHandlingContext<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        let name = required_header(frame, "transaction")?;
        let transaction = self.transactions.end(&name)?;

        if self.settings.is_draining && transaction.lines_by_queue.iter().any(|lines| !lines.is_empty()) {
            return Err(StompSessionRejection::Drained);
        }
        for (lines, &is_full) in transaction.lines_by_queue.iter().zip(context.full_queues) {
            if is_full && !lines.is_empty() {
                return Err(StompSessionRejection::SpoolFull);
            }
        }

        let rejected_lines = transaction
            .lines_by_queue
            .iter()
            .map(ValidatedLines::rejected_count)
            .sum();
        let receipts = self.build_receipt(frame, rejected_lines);

        let mut acked_deliveries = Vec::new();
        for TransactionAckOrNack { messages, is_ack } in transaction.acks {
            let deliveries = self.subscriptions.take_deliveries(&messages);
            if is_ack {
                acked_deliveries.extend(deliveries);
            } else {
                for delivery in deliveries {
                    delivery.back_off();
                }
            }
        }

        let lines = PendingLinesAndReceipts { lines_by_queue: transaction.lines_by_queue, receipts };
        Ok(StompSessionAction::Commit(
            TransactionToCommit { lines, acked_deliveries },
            transaction.memory_share,
        ))
    }

    fn on_abort(&mut self, frame: &ClientFrame<'_>) -> Result<StompSessionAction, StompSessionRejection> {
        let name = required_header(frame, "transaction")?;
        self.transactions.end(&name)?;
        self.queue_plain_receipt(frame);
        Ok(StompSessionAction::Continue)
    }
}

/// RabbitMQ accepts `/queue/x`, `/amq/queue/x` and `x` for the same queue.
fn strip_queue_prefix(destination: &[u8]) -> &[u8] {
    let name = destination
        .strip_prefix(b"/queue/")
        .or_else(|| destination.strip_prefix(b"/amq/queue/"));
    name.unwrap_or(destination)
}

/// Validates the lines of a body into a buffer. The number is the Unix time for lines without a timestamp.
type LineValidatorFn = fn(&[u8], i64, &mut ValidatedLines);

/// Validates the lines in `body` and checks their names against the sender's permissions. Returns the number of
/// rejected lines.
fn validate_and_count_rejected(
    body: &[u8],
    validator: LineValidatorFn,
    context: FrameHandlingContext<'_>,
    permissions: &Permissions,
    buffer: &mut ValidatedLines,
) -> u64 {
    let rejected_before = buffer.rejected_count();
    let valid_before = buffer.valid_count();

    validator(body, context.now_seconds, buffer);
    permissions.reject_forbidden_names(buffer, valid_before);

    buffer.rejected_count() - rejected_before
}

#[cfg(test)]
mod tests;
