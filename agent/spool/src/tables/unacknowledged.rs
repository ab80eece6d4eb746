//! The markers of held batches that are waiting for an end-to-end acknowledgement.
//!
//! `delivery.reason` starts with `sent:RUN:NUMBER,LANE,QUEUE`, where QUEUE is a checksum of the broker queue's name. A
//! batch that was resent also has `resent:COUNT`, in any state. Release 0.2.0 ignores both, and treats such a batch like
//! any other that the broker has confirmed.

use std::ops::RangeInclusive;

use forwarder::crc::crc32c;
use forwarder::wire::SendSeq;
use forwarder::{Lane, Period, Wall};
use rusqlite::Connection;

use crate::Amount;
use crate::ids::{BatchId, LinkId};
use crate::sqlite;
use crate::tables::sql::sql;
use crate::tables::tally::{self, Account};
use crate::tables::{links, losses};

const SENT: &str = "sent:";
const RESENT: &str = "resent:";

/// A held batch that is waiting for an acknowledgement.
#[derive(Debug, Clone)]
pub(crate) struct UnacknowledgedBatch {
    pub(crate) id: BatchId,
    pub(crate) send_seq: SendSeq,
    pub(crate) lane: Lane,
    queue: u32,
    /// How often the batch has been resent.
    pub(crate) resends: u8,
    pub(crate) confirmed_at: Wall,
    /// The markers left by replays.
    other_marks: Vec<String>,
}

impl UnacknowledgedBatch {
    fn parse(id: BatchId, marks: &str, confirmed_at: Wall) -> Option<Self> {
        let mut marks = marks.split(' ').peekable();
        let mut sent = marks.next()?.strip_prefix(SENT)?.split(',');
        Some(Self {
            id,
            send_seq: SendSeq::parse(sent.next()?)?,
            lane: *Lane::ALL.get(sent.next()?.parse::<usize>().ok()?)?,
            queue: sent.next()?.parse().ok()?,
            resends: marks
                .next_if(|it| it.starts_with(RESENT))
                .map_or(Ok(0), |it| it[RESENT.len()..].parse())
                .ok()?,
            confirmed_at,
            other_marks: marks.map(str::to_owned).collect(),
        })
    }

    pub(crate) fn was_sent_to(&self, queue: &str) -> bool {
        self.queue == crc32c(queue.as_bytes())
    }

    /// The markers of the batch once it is queued again.
    pub(crate) fn marks_for_resend(&self) -> String {
        [&[format!("{RESENT}{}", self.resends.saturating_add(1))], &self.other_marks[..]].concat().join(" ")
    }
}

/// Marks the held `rows` as sent to the broker's `queue` in one message.
pub(crate) fn mark(
    tx: &Connection,
    link: LinkId,
    rows: &RangeInclusive<BatchId>,
    (send_seq, lane): (SendSeq, Lane),
    queue: &str,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let sql = sql!(
        "UPDATE delivery SET reason = concat_ws(' ', ?4, reason)
         WHERE link = ?1 AND state = " HELD " AND batch BETWEEN ?2 AND ?3 AND NOT " UNACKNOWLEDGED
    );
    let marker = format!("{SENT}{send_seq},{},{}", lane as usize, crc32c(queue.as_bytes()));
    tx.prepare_cached(sql)?.execute((link, rows.start(), rows.end(), marker))?;
    of_message(tx, link, rows, send_seq)
}

/// Turns `batch` into an ordinary held batch.
pub(crate) fn unmark(
    tx: &Connection,
    link: LinkId,
    batch: &UnacknowledgedBatch,
) -> Result<(), rusqlite::Error> {
    let sql = sql!("UPDATE delivery SET reason = nullif(?3, '') WHERE link = ?1 AND state = " HELD " AND batch = ?2");
    tx.prepare_cached(sql)?.execute((link, batch.id, batch.other_marks.join(" "))).map(drop)
}

/// Up to `limit` unacknowledged batches among `rows`, oldest first.
pub(crate) fn find(
    db: &Connection,
    link: LinkId,
    rows: &RangeInclusive<BatchId>,
    limit: usize,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let sql = sql!(
        "SELECT batch, reason, confirmed_ms FROM delivery
         WHERE link = ?1 AND state = " HELD " AND batch BETWEEN ?2 AND ?3 AND " UNACKNOWLEDGED " ORDER BY batch"
    );
    let mut statement = db.prepare_cached(sql)?;
    let batches = statement.query_map((link, rows.start(), rows.end()), |row| {
        UnacknowledgedBatch::parse(row.get(0)?, row.get_ref(1)?.as_str()?, Wall(row.get(2)?))
            .ok_or_else(|| sqlite::corrupt("the marker of an unacknowledged batch is invalid"))
    })?;
    batches.take(limit).collect()
}

/// The batches among `rows` that are waiting for the acknowledgement of message `send_seq`.
pub(crate) fn of_message(
    db: &Connection,
    link: LinkId,
    rows: &RangeInclusive<BatchId>,
    send_seq: SendSeq,
) -> Result<Vec<UnacknowledgedBatch>, rusqlite::Error> {
    let mut batches = find(db, link, rows, usize::MAX)?;
    batches.retain(|it| it.send_seq == send_seq);
    Ok(batches)
}

/// The number of unacknowledged batches and lines.
pub(crate) fn amount(db: &Connection, link: LinkId) -> Result<Amount, rusqlite::Error> {
    tally::amount(db, link, Account::Unacknowledged)
}

/// Recounts the unacknowledged batches, because release 0.2.0 deletes them without updating their tally. The
/// missing ones are listed as unverified.
pub(crate) fn recount(db: &Connection, now: Wall) -> Result<(), rusqlite::Error> {
    let tx = db.unchecked_transaction()?;
    let links = links::ids(&tx)?;
    let tallied: Vec<Amount> = links.iter().map(|&link| amount(&tx, link)).collect::<Result<_, _>>()?;
    tx.execute_batch(sql!(
        "UPDATE tally SET (batches, lines) = (
             SELECT sign(tally.batches) * count(*), sign(tally.batches) * coalesce(sum(batch.lines), 0)
             FROM delivery CROSS JOIN batch ON batch.id = delivery.batch
             WHERE delivery.link = tally.link AND state = " HELD " AND " UNACKNOWLEDGED ")
         WHERE reason IN ('unacknowledged', 'unacknowledged_offset') AND batches <> 0"
    ))?;
    for (link, tallied) in links.into_iter().zip(tallied) {
        let missing = tallied.minus(amount(&tx, link)?);
        if missing.batches > 0 {
            losses::add_unverified(&tx, link, missing, Period { first: Wall::EPOCH, last: now }, now)?;
        }
    }
    tx.commit()
}
