//! Reads what a mark of a backlog needs: the oldest metrics of each site that have not left, and the tickets of those that have.

use forwarder::{Epoch, Period};
use rusqlite::Connection;

use crate::number_set::NumberSet;
use crate::spool::tables::schema::{self, StoredLink};
use crate::spool::tables::seen::{self, Record};
use crate::spool::tables::tally::{Account, Accounts};
use crate::spool::{Spool, SpoolError};
use crate::watermark::Waiting;

/// A slice reads at most so many batches, which takes some ms.
const SLICE_BATCHES: i64 = 8192;
/// A mark lists the tickets of so many starts of its link. Earlier marks have listed the others.
const RUNS_MAX: usize = 8;
/// It lists so many ranges of them. Each cut of the link begins a new one.
const RANGES_MAX: usize = 48;

const NEXT_UNSENT: &str = "
    SELECT min(first) FROM (
        SELECT min(batch) AS first FROM delivery WHERE link = ?1 AND state = 0 AND batch > ?2
        UNION ALL SELECT min(batch) FROM delivery WHERE link = ?1 AND state = 1 AND batch > ?2)";
const OLDEST_BY_HOPS: &str = "
    SELECT hops, min(accepted_first_ms), max(accepted_first_ms) FROM delivery JOIN batch ON batch.id = delivery.batch
    WHERE link = ?1 AND state IN (0, 1) AND delivery.batch BETWEEN ?2 AND ?3 GROUP BY hops";

/// The batches that wait in a backlog or are set aside there, as far as they are read. Batches may come and go between two
/// slices. Those that were there before the first slice, and still are after the last, are all counted.
#[derive(Debug, Clone, Default)]
pub(crate) struct Unsent {
    pub(crate) waiting: Waiting,
    /// The links that are still to be read, the next one last. Each has the last batch that was read.
    to_read: Vec<(i64, i64)>,
    /// The number of lines that had come before the first slice. That of batches also changes when they are joined.
    pub(crate) accepted: i64,
    /// The number of those that had left.
    pub(crate) ended: i64,
}

impl Unsent {
    pub(crate) fn is_read(&self) -> bool {
        self.to_read.is_empty()
    }

    fn read_slice(&mut self, db: &Connection) -> Result<(), rusqlite::Error> {
        let next = |link: i64, after: i64| {
            db.prepare_cached(NEXT_UNSENT)?.query_row([link, after], |row| row.get::<_, Option<i64>>(0))
        };
        while let Some((link, after)) = self.to_read.pop() {
            let Some(first) = next(link, after)? else { continue };
            let last = first.saturating_add(SLICE_BATCHES - 1);
            let mut oldest = db.prepare_cached(OLDEST_BY_HOPS)?;
            let mut rows = oldest.query([link, first, last])?;
            while let Some(row) = rows.next()? {
                let time = Period::from_ms(row.get(1)?, row.get(2)?);
                let period = match row.get_ref(0)?.as_str_or_null()?.and_then(|hops| hops.split(',').next()) {
                    None | Some("") => self.waiting.of_any_site.get_or_insert(time),
                    Some(site) => self.waiting.by_site.entry(site.to_owned()).or_insert(time),
                };
                *period = time.join(*period);
            }
            self.to_read.extend(next(link, last)?.map(|_| (link, last)));
            break;
        }
        Ok(())
    }
}

impl Spool {
    /// Begins to read the unsent batches of `backlog`. Those of gone links count too, because a command may move them there.
    /// `None` if the spool has no such backlog, or cannot tell because it copies a damaged file.
    pub(crate) fn unsent(&self, backlog: &str) -> Result<Option<Unsent>, SpoolError> {
        let links = schema::links(&self.db)?;
        let own = links.iter().find(|link| link.name == backlog).filter(|_| self.records.salvages.is_empty());
        let Some(own) = own else { return Ok(None) };
        let is_gone = |link: &&StoredLink| !link.is_declared && link.queue == own.queue;
        let mut unsent = Unsent::default();
        for link in [own].into_iter().chain(links.iter().filter(is_gone)) {
            let accounts = Accounts::read(&self.db, link.row)?;
            let [accepted, waiting, aside] =
                [Account::Accepted, Account::Backlog, Account::Aside].map(|it| accounts.get(it));
            unsent.to_read.push((link.row, 0));
            unsent.accepted = unsent.accepted.saturating_add(accepted.lines);
            unsent.ended = unsent.ended.saturating_add(accepted.minus(waiting).minus(aside).lines);
        }
        Ok(Some(unsent))
    }

    /// Reads the next slice. `None` if the file turns out to be damaged.
    pub(crate) fn read_unsent(&self, mut unsent: Unsent) -> Result<Option<Unsent>, SpoolError> {
        unsent.read_slice(&self.db)?;
        Ok(self.records.salvages.is_empty().then_some(unsent))
    }

    /// The latest tickets that a broker has confirmed for `queue`.
    pub(crate) fn issued(&self, queue: &str) -> Result<NumberSet, SpoolError> {
        let (record, mut room) = (Record::Issued(queue).to_string(), RANGES_MAX);
        let mut issued = NumberSet::default();
        for run in self.records.seen.runs(&record).into_iter().take(RUNS_MAX) {
            let send_seqs =
                NumberSet::of_epoch(run, seen::ranges(&self.db, &record, run, 0, usize::MAX)?).last(room);
            room -= send_seqs.range_count();
            issued = issued.union(&send_seqs);
        }
        Ok(issued)
    }

    /// Those of the `wanted` tickets of `sender` whose messages are done here. Reads about `ranges_max` ranges of each run.
    pub(crate) fn redeemed(
        &self,
        sender: &str,
        wanted: &NumberSet,
        ranges_max: usize,
    ) -> Result<NumberSet, SpoolError> {
        let (record, mut redeemed) = (Record::Redeemed(sender).to_string(), NumberSet::default());
        for (run, from) in wanted.firsts().filter_map(|(run, from)| Some((Epoch::parse(run)?, from))) {
            redeemed = redeemed
                .union(&NumberSet::of_epoch(run, seen::ranges(&self.db, &record, run, from, ranges_max)?));
        }
        Ok(redeemed)
    }
}
