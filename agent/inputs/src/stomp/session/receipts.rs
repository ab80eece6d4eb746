//! Builds RECEIPTs: those that are sent immediately, and those that wait until their lines are on disk.

use forwarder::stomp::StompVersion;

use super::StompServerSession;
use crate::stomp::encode;
use crate::stomp::frame::ClientFrame;

/// Marks a RECEIPT that guarantees no durability, because its frame is part of an open transaction.
pub(super) const BUFFERED_RECEIPT_HEADER: (&str, &[u8]) = ("packetboat-receipt", b"buffered");

/// RECEIPTs to send once the lines in their frames are on disk.
#[derive(Debug, Default)]
pub(in crate::stomp) struct ReceiptFrames {
    /// The frames, ready to be written.
    pub(in crate::stomp) frames: Vec<u8>,
    /// The `receipt` header of the first frame, for the ERROR that is sent if the commit fails.
    pub(in crate::stomp) first_id: Option<Vec<u8>>,
    /// The number of rejected lines that the first frame reports.
    pub(in crate::stomp) first_rejected_lines: u64,
}

impl ReceiptFrames {
    /// Adds `rejected_lines` to the count that the first RECEIPT reports.
    ///
    /// The intake applies the `prefixes` and the cardinality limit after the RECEIPT has been built. With either, the
    /// reader flushes after every frame, so the first RECEIPT is the one that these lines belong to.
    pub(in crate::stomp) fn add_rejected_lines(&mut self, version: StompVersion, rejected_lines: u64) {
        if rejected_lines == 0 {
            return;
        }
        let Some(id) = &self.first_id else { return };

        // Encode the current RECEIPT again, to find out how many bytes to replace.
        let mut old_frame = Vec::new();
        encode::append_receipt(version, id, None, self.first_rejected_lines, &mut old_frame);

        self.first_rejected_lines += rejected_lines;
        let mut new_frame = Vec::new();
        encode::append_receipt(version, id, None, self.first_rejected_lines, &mut new_frame);
        self.frames.splice(..old_frame.len(), new_frame);
    }

    /// Adds the RECEIPTs of later frames.
    pub(in crate::stomp) fn append(&mut self, later: Self) {
        if self.frames.is_empty() {
            *self = later;
        } else {
            self.frames.extend_from_slice(&later.frames);
        }
    }

    /// Adds a RECEIPT if `frame` requests one.
    pub(super) fn add_if_requested(
        &mut self,
        version: StompVersion,
        frame: &ClientFrame<'_>,
        rejected_lines: u64,
    ) {
        let Some(id) = frame.header("receipt") else { return };

        if self.frames.is_empty() {
            self.first_id = Some(id.to_vec());
            self.first_rejected_lines = rejected_lines;
        }
        encode::append_receipt(version, &id, None, rejected_lines, &mut self.frames);
    }
}

impl StompServerSession {
    /// Queues an immediate RECEIPT with no header but `receipt-id`, if `frame` requests one.
    pub(super) fn queue_plain_receipt(&mut self, frame: &ClientFrame<'_>) {
        let extra_header = None;
        let rejected_lines = 0;
        self.queue_immediate_receipt(frame, extra_header, rejected_lines);
    }

    /// Queues an immediate RECEIPT if `frame` requests one.
    pub(super) fn queue_immediate_receipt(
        &mut self,
        frame: &ClientFrame<'_>,
        extra_header: Option<(&str, &[u8])>,
        rejected_lines: u64,
    ) {
        if let Some(id) = frame.header("receipt") {
            encode::append_receipt(self.version, &id, extra_header, rejected_lines, &mut self.replies);
        }
    }

    /// Returns the RECEIPT for `frame`, if it requests one.
    pub(super) fn build_receipt(&self, frame: &ClientFrame<'_>, rejected_lines: u64) -> ReceiptFrames {
        let mut receipts = ReceiptFrames::default();
        receipts.add_if_requested(self.version, frame, rejected_lines);
        receipts
    }
}
