//! A session's open transactions, which buffer validated lines, ACKs and NACKs until COMMIT. Their number, size and
//! duration are limited. The caller passes in `now`.

use std::time::Duration;

use line::Checked;
use tokio::time::Instant;

use super::SessionLimits;
use super::frame::quoted;
use super::refusal::Refusal;
use super::subscriptions::Named;
use crate::clients::budget::Share;

/// The open transactions of a session.
#[derive(Debug)]
pub(super) struct Transactions {
    count_max: usize,
    bytes_max: usize,
    time_max: Duration,
    queues: usize,
    open: Vec<Transaction>,
    /// Charges the memory of `open` to the budget that all sessions share.
    share: Share,
}

#[derive(Debug)]
struct Transaction {
    name: Vec<u8>,
    begun: Instant,
    bytes: usize,
    /// The lines of each queue.
    checked: Vec<Checked>,
    answers: Vec<BufferedAck>,
}

/// An ACK or NACK buffered until COMMIT.
#[derive(Debug)]
pub(super) struct BufferedAck {
    pub(super) named: Named,
    pub(super) is_ack: bool,
}

/// The content of an ended transaction, to be committed or dropped.
#[derive(Debug)]
pub(super) struct TransactionContent {
    /// The lines of each queue.
    pub(super) checked: Vec<Checked>,
    pub(super) answers: Vec<BufferedAck>,
    /// Accounts for the memory of the lines.
    pub(super) share: Share,
}

impl Transactions {
    pub(super) fn new(limits: &SessionLimits, queue_count: usize, memory_share: Share) -> Self {
        Self {
            count_max: limits.transactions,
            bytes_max: limits.transaction_bytes,
            time_max: limits.transaction_time,
            queues: queue_count,
            open: Vec::new(),
            share: memory_share,
        }
    }

    pub(super) fn any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the deadline of the oldest transaction, and the error to send if it passes.
    pub(super) fn next_due(&self) -> Option<(Instant, Refusal)> {
        let oldest = self.open.iter().min_by_key(|transaction| transaction.begun)?;
        let error = Refusal::TransactionTime { name: quoted(&oldest.name), seconds: self.time_max.as_secs() };
        Some((oldest.begun + self.time_max, error))
    }

    /// Extends all deadlines, to exclude time in which the server was not reading from the client.
    pub(super) fn postpone(&mut self, delay: Duration) {
        for transaction in &mut self.open {
            transaction.begun += delay;
        }
    }

    pub(super) fn begin(&mut self, name: &[u8], now: Instant) -> Result<(), Refusal> {
        if self.open.iter().any(|transaction| transaction.name == name) {
            return Err(Refusal::TransactionOpen(quoted(name)));
        }
        if self.open.len() == self.count_max {
            return Err(Refusal::TransactionCount(self.count_max));
        }

        let lines_by_queue = std::iter::repeat_with(Checked::default).take(self.queues).collect();
        self.open.push(Transaction {
            name: name.to_vec(),
            begun: now,
            bytes: 0,
            checked: lines_by_queue,
            answers: Vec::new(),
        });
        self.grow(self.open.len() - 1, name.len())
    }

    /// Adds a SEND with a body of `body_bytes`. `validate` appends its lines and returns how many it rejected.
    pub(super) fn add(
        &mut self,
        name: &[u8],
        queue: usize,
        body_bytes: usize,
        validate: impl FnOnce(&mut Checked) -> u64,
    ) -> Result<u64, Refusal> {
        let index = self.index(name)?;
        let queue_lines = &mut self.open[index].checked[queue];
        let bytes_before = queue_lines.lines.len();
        let rejected_lines = validate(queue_lines);

        // Charge the larger size: lines grow when a timestamp is added, and rejected lines are kept verbatim.
        let added_bytes = queue_lines.lines.len() - bytes_before;
        self.grow(index, added_bytes.max(body_bytes))?;
        Ok(rejected_lines)
    }

    /// Adds an ACK or a NACK.
    pub(super) fn answer(&mut self, name: &[u8], ack: BufferedAck) -> Result<(), Refusal> {
        let index = self.index(name)?;
        let bytes = size_of::<BufferedAck>() + size_of_val(ack.named.as_slice());
        self.open[index].answers.push(ack);
        self.grow(index, bytes)
    }

    /// Charges `bytes` to the transaction at `index`. Fails if that exceeds the session's limit or the shared budget.
    fn grow(&mut self, index: usize, bytes: usize) -> Result<(), Refusal> {
        self.open[index].bytes += bytes;

        let total_bytes = self.share.amount() + bytes;
        if total_bytes > self.bytes_max {
            return Err(Refusal::TransactionBytes(self.bytes_max));
        }
        if !self.share.resize(total_bytes) {
            return Err(Refusal::Memory);
        }
        Ok(())
    }

    /// Remaps the open transactions after the queues have changed. `old_indexes` contains the old index of each new
    /// queue. Fails if a transaction contains lines for a removed queue.
    pub(super) fn renumber(&mut self, old_indexes: &[Option<usize>]) -> Result<(), Refusal> {
        self.queues = old_indexes.len();

        for transaction in &mut self.open {
            let mut old_queues =
                std::mem::replace(&mut transaction.checked, Vec::with_capacity(old_indexes.len()));
            for &old_index in old_indexes {
                let lines = match old_index {
                    Some(index) => std::mem::take(&mut old_queues[index]),
                    None => Checked::default(),
                };
                transaction.checked.push(lines);
            }

            // Lines that were not moved belong to a removed queue.
            if !old_queues.iter().all(Checked::is_empty) {
                return Err(Refusal::TransactionQueue(quoted(&transaction.name)));
            }
        }
        Ok(())
    }

    /// Ends a transaction and returns its content.
    pub(super) fn end(&mut self, name: &[u8]) -> Result<TransactionContent, Refusal> {
        let index = self.index(name)?;
        let Transaction { bytes, checked: lines_by_queue, answers: acks, .. } = self.open.swap_remove(index);
        Ok(TransactionContent { checked: lines_by_queue, answers: acks, share: self.share.split(bytes) })
    }

    fn index(&self, name: &[u8]) -> Result<usize, Refusal> {
        let index = self.open.iter().position(|transaction| transaction.name == name);
        index.ok_or_else(|| Refusal::TransactionUnknown(quoted(name)))
    }
}
