//! A session's open transactions, which buffer validated lines, ACKs and NACKs until COMMIT. Their number, size and
//! duration are limited. The caller passes in `now`.

use std::time::Duration;

use access::clients::budget::ResourceBudgetShare;
use line::ValidatedLines;
use tokio::time::Instant;

use super::StompSessionLimits;
use super::error::StompSessionRejection;
use super::frame::redacted_excerpt;
use super::subscriptions::AckedMessageNumbers;

/// The open transactions of a session.
#[derive(Debug)]
pub(super) struct SessionTransactions {
    max_count: usize,
    max_bytes: usize,
    timeout: Duration,
    queue_count: usize,
    open: Vec<OpenTransaction>,
    /// Charges the memory of `open` to the budget that all sessions share.
    memory_share: ResourceBudgetShare,
}

#[derive(Debug)]
struct OpenTransaction {
    name: Vec<u8>,
    started_at: Instant,
    bytes: usize,
    /// The lines of each queue.
    lines_by_queue: Vec<ValidatedLines>,
    acks: Vec<TransactionAckOrNack>,
}

/// An ACK or NACK buffered until COMMIT.
#[derive(Debug)]
pub(super) struct TransactionAckOrNack {
    pub(super) messages: AckedMessageNumbers,
    pub(super) is_ack: bool,
}

/// The content of an ended transaction, to be committed or dropped.
#[derive(Debug)]
pub(super) struct TransactionContent {
    /// The lines of each queue.
    pub(super) lines_by_queue: Vec<ValidatedLines>,
    pub(super) acks: Vec<TransactionAckOrNack>,
    /// Accounts for the memory of the lines.
    pub(super) memory_share: ResourceBudgetShare,
}

impl SessionTransactions {
    pub(super) fn new(
        limits: &StompSessionLimits,
        queue_count: usize,
        memory_share: ResourceBudgetShare,
    ) -> Self {
        Self {
            max_count: limits.max_transactions,
            max_bytes: limits.max_transaction_bytes,
            timeout: limits.transaction_timeout,
            queue_count,
            open: Vec::new(),
            memory_share,
        }
    }

    pub(super) fn is_any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the deadline of the oldest transaction, and the error to send if it passes.
    pub(super) fn next_deadline(&self) -> Option<(Instant, StompSessionRejection)> {
        let oldest = self.open.iter().min_by_key(|transaction| transaction.started_at)?;
        let error = StompSessionRejection::TransactionTimeout {
            name: redacted_excerpt(&oldest.name),
            seconds: self.timeout.as_secs(),
        };
        Some((oldest.started_at + self.timeout, error))
    }

    /// Extends all deadlines, to exclude time in which the server was not reading from the client.
    pub(super) fn extend_deadlines(&mut self, delay: Duration) {
        for transaction in &mut self.open {
            transaction.started_at += delay;
        }
    }

    pub(super) fn begin(&mut self, name: &[u8], now: Instant) -> Result<(), StompSessionRejection> {
        if self.open.iter().any(|transaction| transaction.name == name) {
            return Err(StompSessionRejection::DuplicateTransaction(redacted_excerpt(name)));
        }
        if self.open.len() == self.max_count {
            return Err(StompSessionRejection::TooManyTransactions(self.max_count));
        }

        let lines_by_queue = std::iter::repeat_with(ValidatedLines::default)
            .take(self.queue_count)
            .collect();
        self.open.push(OpenTransaction {
            name: name.to_vec(),
            started_at: now,
            bytes: 0,
            lines_by_queue,
            acks: Vec::new(),
        });
        self.charge_bytes(self.open.len() - 1, name.len())
    }

    /// Adds a SEND with a body of `body_bytes`. `validate` appends its lines and returns how many it rejected.
    pub(super) fn add_lines_and_count_rejected(
        &mut self,
        name: &[u8],
        queue: usize,
        body_bytes: usize,
        validate: impl FnOnce(&mut ValidatedLines) -> u64,
    ) -> Result<u64, StompSessionRejection> {
        let index = self.find_index(name)?;
        let queue_lines = &mut self.open[index].lines_by_queue[queue];
        let bytes_before = queue_lines.text.len();
        let rejected_lines = validate(queue_lines);

        // Charge the larger size: lines grow when a timestamp is added, and rejected lines are kept verbatim.
        let added_bytes = queue_lines.text.len() - bytes_before;
        self.charge_bytes(index, added_bytes.max(body_bytes))?;
        Ok(rejected_lines)
    }

    /// Adds an ACK or a NACK.
    pub(super) fn add_ack(
        &mut self,
        name: &[u8],
        ack: TransactionAckOrNack,
    ) -> Result<(), StompSessionRejection> {
        let index = self.find_index(name)?;
        let bytes = size_of::<TransactionAckOrNack>() + size_of_val(ack.messages.as_slice());
        self.open[index].acks.push(ack);
        self.charge_bytes(index, bytes)
    }

    /// Charges `bytes` to the transaction at `index`. Fails if that exceeds the session's limit or the shared budget.
    fn charge_bytes(&mut self, index: usize, bytes: usize) -> Result<(), StompSessionRejection> {
        self.open[index].bytes += bytes;

        let total_bytes = self.memory_share.amount() + bytes;
        if total_bytes > self.max_bytes {
            return Err(StompSessionRejection::TransactionsTooLarge(self.max_bytes));
        }
        if !self.memory_share.try_resize(total_bytes) {
            return Err(StompSessionRejection::MemoryExhausted);
        }
        Ok(())
    }

    /// Remaps the open transactions after the queues have changed. `old_indexes` contains the old index of each new
    /// queue. Fails if a transaction contains lines for a removed queue.
    pub(super) fn remap_queues(
        &mut self,
        old_indexes: &[Option<usize>],
    ) -> Result<(), StompSessionRejection> {
        self.queue_count = old_indexes.len();

        for transaction in &mut self.open {
            let mut old_queues =
                std::mem::replace(&mut transaction.lines_by_queue, Vec::with_capacity(old_indexes.len()));
            for &old_index in old_indexes {
                let lines = match old_index {
                    Some(index) => std::mem::take(&mut old_queues[index]),
                    None => ValidatedLines::default(),
                };
                transaction.lines_by_queue.push(lines);
            }

            // Lines that were not moved belong to a removed queue.
            if !old_queues.iter().all(ValidatedLines::is_empty) {
                return Err(StompSessionRejection::TransactionQueueRemoved(redacted_excerpt(
                    &transaction.name,
                )));
            }
        }
        Ok(())
    }

    /// Ends a transaction and returns its content.
    pub(super) fn end(&mut self, name: &[u8]) -> Result<TransactionContent, StompSessionRejection> {
        let index = self.find_index(name)?;
        let OpenTransaction { bytes, lines_by_queue, acks, .. } = self.open.swap_remove(index);
        Ok(TransactionContent {
            lines_by_queue,
            acks,
            memory_share: self.memory_share.split_off(bytes),
        })
    }

    fn find_index(&self, name: &[u8]) -> Result<usize, StompSessionRejection> {
        let index = self.open.iter().position(|transaction| transaction.name == name);
        index.ok_or_else(|| StompSessionRejection::UnknownTransaction(redacted_excerpt(name)))
    }
}
