//! A session without a connection, for benchmarks and fuzzing. It covers the path from a producer's bytes to lines
//! that are ready for the intake. `StompSessionReader` does the same work on a socket.

use std::sync::Arc;

use access::clients::budget::ResourceBudget;
use access::users::Permissions;
use tokio::time::Instant;

use super::StompServerSettings;
use super::decode::{ClientFrameDecodeOutcome, ClientFrameDecoder};
use super::session::{FrameHandlingContext, StompServerSession, StompSessionAction};

/// A STOMP session with full permissions.
pub struct InMemoryStompSession {
    decoder: ClientFrameDecoder,
    session: StompServerSession,
    opened_at: Instant,
}

impl InMemoryStompSession {
    /// Opens a STOMP 1.2 session with these settings.
    pub fn new(settings: StompServerSettings) -> Self {
        let mut probe = Self::before_connect(settings);
        probe.process_frames(b"CONNECT\naccept-version:1.2\nhost:probe\n\n\0");
        probe
    }

    /// A session that still expects its CONNECT frame.
    pub(crate) fn before_connect(settings: StompServerSettings) -> Self {
        let decoder = ClientFrameDecoder::new(&settings.limits);
        let memory_share = ResourceBudget::new(settings.limits.memory_budget_bytes).empty_share(None);
        let subscriber_slot = ResourceBudget::new(settings.limits.max_subscribers).empty_share(None);
        let session = StompServerSession::new(Arc::new(settings), 0, memory_share, subscriber_slot);

        Self { decoder, session, opened_at: Instant::now() }
    }

    /// Parses `bytes` and returns the number of complete frames.
    pub fn decode_and_count_frames(&mut self, bytes: &[u8]) -> usize {
        let version = self.session.version();
        let mut rest = bytes;
        let mut frames = 0;
        while let Ok(ClientFrameDecodeOutcome::Frame(_, frame_bytes)) = self.decoder.decode(version, rest) {
            rest = &rest[frame_bytes..];
            frames += 1;
        }
        frames
    }

    /// Processes the frames in `bytes`. Returns the number of valid lines, and the size of the RECEIPTs that would be
    /// sent after the commit.
    pub fn process_frames(&mut self, bytes: &[u8]) -> (u32, usize) {
        let full_queues = vec![false; self.session.buffered_lines.lines_by_queue.len()];
        let context = FrameHandlingContext {
            now: self.opened_at,
            now_seconds: 0,
            full_queues: &full_queues,
        };

        let mut rest = bytes;
        while let Ok(ClientFrameDecodeOutcome::Frame(frame, frame_bytes)) =
            self.decoder.decode(self.session.version(), rest)
        {
            rest = &rest[frame_bytes..];
            if let StompSessionAction::Authenticate(_) = self.session.on_frame(&frame, context) {
                self.session.on_authenticated(Permissions::unrestricted());
                self.decoder.on_session_open(None);
            }
        }

        let buffer = &mut self.session.buffered_lines;
        let valid_lines = buffer.lines_by_queue.iter().map(|lines| lines.valid_count()).sum();
        for lines in &mut buffer.lines_by_queue {
            lines.clear();
        }
        let receipts = std::mem::take(&mut buffer.receipts);
        (valid_lines, receipts.frames.len())
    }
}
