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
    pub(super) fn new(limits: &SessionLimits, queues: usize, share: Share) -> Self {
        Self {
            count_max: limits.transactions,
            bytes_max: limits.transaction_bytes,
            time_max: limits.transaction_time,
            queues,
            open: Vec::new(),
            share,
        }
    }

    pub(super) fn any_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the deadline of the oldest transaction, and the error to send if it passes.
    pub(super) fn next_due(&self) -> Option<(Instant, Refusal)> {
        let oldest = self.open.iter().min_by_key(|open| open.begun)?;
        let refusal =
            Refusal::TransactionTime { name: quoted(&oldest.name), seconds: self.time_max.as_secs() };
        Some((oldest.begun + self.time_max, refusal))
    }

    /// Extends all deadlines, to exclude time in which the server was not reading from the client.
    pub(super) fn postpone(&mut self, by: Duration) {
        self.open.iter_mut().for_each(|open| open.begun += by);
    }

    pub(super) fn begin(&mut self, name: &[u8], now: Instant) -> Result<(), Refusal> {
        if self.open.iter().any(|open| open.name == name) {
            return Err(Refusal::TransactionOpen(quoted(name)));
        }
        if self.open.len() == self.count_max {
            return Err(Refusal::TransactionCount(self.count_max));
        }
        let checked = std::iter::repeat_with(Checked::default).take(self.queues).collect();
        let name = name.to_vec();
        let name_bytes = name.len();
        self.open.push(Transaction { name, begun: now, bytes: 0, checked, answers: Vec::new() });
        self.grow(self.open.len() - 1, name_bytes)
    }

    /// Adds a SEND with a body of `body_bytes`. `check` appends its lines and returns how many it rejected.
    pub(super) fn add(
        &mut self,
        name: &[u8],
        queue: usize,
        body_bytes: usize,
        check: impl FnOnce(&mut Checked) -> u64,
    ) -> Result<u64, Refusal> {
        let index = self.index(name)?;
        let transaction = &mut self.open[index];
        let checked = &mut transaction.checked[queue];
        let bytes = checked.lines.len();
        let refused = check(checked);
        // Charge the larger size: lines grow when a timestamp is added, and rejected lines are kept verbatim.
        let bytes = (checked.lines.len() - bytes).max(body_bytes);
        self.grow(index, bytes)?;
        Ok(refused)
    }

    /// Adds an ACK or a NACK.
    pub(super) fn answer(&mut self, name: &[u8], answer: BufferedAck) -> Result<(), Refusal> {
        let index = self.index(name)?;
        let bytes = size_of::<BufferedAck>() + size_of_val(answer.named.as_slice());
        self.open[index].answers.push(answer);
        self.grow(index, bytes)
    }

    fn grow(&mut self, index: usize, bytes: usize) -> Result<(), Refusal> {
        self.open[index].bytes += bytes;
        let bytes = self.share.amount() + bytes;
        if bytes > self.bytes_max {
            return Err(Refusal::TransactionBytes(self.bytes_max));
        }
        if !self.share.resize(bytes) {
            return Err(Refusal::Memory);
        }
        Ok(())
    }

    /// Remaps the open transactions after the queues have changed. `numbers` contains the old index of each new queue.
    /// Fails if a transaction contains lines for a removed queue.
    pub(super) fn renumber(&mut self, numbers: &[Option<usize>]) -> Result<(), Refusal> {
        self.queues = numbers.len();
        for Transaction { name, checked, .. } in &mut self.open {
            let mut take = |old: &Option<usize>| old.map(|old| std::mem::take(&mut checked[old]));
            let kept = numbers.iter().map(|old| take(old).unwrap_or_default()).collect();
            let gone = std::mem::replace(checked, kept);
            if !gone.iter().all(Checked::is_empty) {
                return Err(Refusal::TransactionQueue(quoted(name)));
            }
        }
        Ok(())
    }

    /// Ends a transaction and returns its content.
    pub(super) fn end(&mut self, name: &[u8]) -> Result<TransactionContent, Refusal> {
        let index = self.index(name)?;
        let Transaction { bytes, checked, answers, .. } = self.open.swap_remove(index);
        Ok(TransactionContent { checked, answers, share: self.share.split(bytes) })
    }

    fn index(&self, name: &[u8]) -> Result<usize, Refusal> {
        let index = self.open.iter().position(|open| open.name == name);
        index.ok_or_else(|| Refusal::TransactionUnknown(quoted(name)))
    }
}
