//! A session without a connection, for benchmarks. It covers the path from a producer's bytes to lines that are ready
//! for the intake. `SessionReader` does the same work on a socket.

use std::sync::Arc;

use tokio::time::Instant;

use crate::users::Permissions;

use super::Settings;
use super::decode::{Decoded, Decoder};
use super::session::{Action, FrameContext, Session};
use crate::clients::budget::Budget;

/// An open STOMP 1.2 producer session with full permissions.
pub struct Probe {
    decoder: Decoder,
    session: Session,
    opened: Instant,
}

impl Probe {
    /// Opens a session with these settings.
    pub fn new(settings: Settings) -> Self {
        let decoder = Decoder::new(&settings.limits);
        let memory_share = Budget::new(settings.limits.shared_bytes).share(None);
        let subscriber_slot = Budget::new(settings.limits.subscribers).share(None);
        let session = Session::new(Arc::new(settings), 0, memory_share, subscriber_slot);

        let mut probe = Self { decoder, session, opened: Instant::now() };
        probe.take(b"CONNECT\naccept-version:1.2\nhost:probe\n\n\0");
        probe
    }

    /// Parses `bytes` and returns the number of complete frames.
    pub fn decode(&mut self, bytes: &[u8]) -> usize {
        let version = self.session.version();
        let mut rest = bytes;
        let mut frames = 0;
        while let Ok(Decoded::Frame(_, frame_bytes)) = self.decoder.decode(version, rest) {
            rest = &rest[frame_bytes..];
            frames += 1;
        }
        frames
    }

    /// Processes the frames in `bytes`. Returns the number of valid lines, and the size of the RECEIPTs that would be
    /// sent after the commit.
    pub fn take(&mut self, bytes: &[u8]) -> (u32, usize) {
        let full_queues = vec![false; self.session.gathered.checked.len()];
        let context = FrameContext { now: self.opened, now_seconds: 0, full: &full_queues };

        let mut rest = bytes;
        while let Ok(Decoded::Frame(frame, frame_bytes)) = self.decoder.decode(self.session.version(), rest) {
            rest = &rest[frame_bytes..];
            if let Action::Admit(_) = self.session.frame(&frame, context) {
                self.session.admitted(Permissions::of_everybody());
                self.decoder.open(None);
            }
        }

        let buffer = &mut self.session.gathered;
        let valid_lines = buffer.checked.iter().map(|lines| lines.count()).sum();
        for lines in &mut buffer.checked {
            lines.clear();
        }
        let receipts = std::mem::take(&mut buffer.receipts);
        (valid_lines, receipts.frames.len())
    }
}
