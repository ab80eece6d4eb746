//! Reads a spool without owning it, whether or not its agent is running. Most read transactions are short, so that the
//! owner's write-ahead log does not grow.

mod numbers;

use std::fs;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};

use forwarder::{Epoch, Period, Wall};
use rusqlite::{Connection, OptionalExtension, Row, params};
use serde::{Deserialize, Serialize};
use topology::model::WhenFull;

use crate::change::{self, Change, ChangeError, Touched};
use crate::file::{self, OpenError};
use crate::report::{self, Amount, LinkReport};
use crate::space::limits::Usage;
use crate::space::usage_of;
use crate::tables::bodies::BodyReader;
use crate::tables::schema::StoredLink;
use crate::tables::seen::SeenBatches;
use crate::tables::segments;
use crate::{
    LinkConfig, LinkSet, Loss, Number, Outage, QueueConfig, Spool, SpoolConfig, SpoolError, SpoolLink,
    sqlite, tables::losses, tables::migration, tables::outages, tables::schema,
};

pub use numbers::{EpochNumbers, EpochTimes, NumberAccount};

/// Rows fetched per read.
const SLICE: usize = 1000;

/// A spool that another process may own, opened for reading.
pub struct Inspection {
    db: Connection,
    path: PathBuf,
}

/// A rejected line.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct DeadLetter {
    /// The id. Later letters have higher ids.
    pub id: i64,
    /// When it was rejected.
    pub at_ms: Wall,
    /// The input that it came through.
    pub input: String,
    /// The peer's address, or the queue's name.
    pub sender: String,
    /// The reason.
    pub reason: String,
    /// The line. Bytes that are not UTF-8 are replaced.
    pub line: String,
    /// The likely cause and its remedy, if they are not obvious from the reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<&'static str>,
}

/// A batch that a spool keeps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// Its origin, epoch and sequence number.
    pub number: Number,
    /// Its queue.
    pub queue: String,
    /// The nodes that it passed through before this one.
    pub hops: Option<String>,
    /// Its original sequence number, if it was split or replayed.
    pub part_of: Option<String>,
    /// The LF-terminated lines, or the reason why they cannot be read.
    pub lines: Result<Vec<u8>, String>,
}

/// The time range in which the next hop confirmed a link's held batches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeldTime {
    /// The name of the link.
    pub link: String,
    /// The first and the last confirmation.
    pub confirmed: Period,
    /// Whether the link is in the topology.
    pub is_declared: bool,
}

/// Selects the batches to show.
#[derive(Debug, Clone, Copy, Default)]
pub struct BatchFilter<'a> {
    /// Only batches of the named link.
    pub link: Option<&'a str>,
    /// Include batches that are waiting to be sent.
    pub waiting: bool,
    /// Include batches that are set aside.
    pub set_aside: bool,
    /// Include these batches in retry backoff, if they are still queued.
    pub resting: &'a [RestingBatch],
}

/// A batch in retry backoff. This state exists only in the running agent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestingBatch {
    /// The name of its link.
    pub link: String,
    /// Its first row. The batch may span several rows, because adjacent rows are sent as one batch.
    pub first_row: i64,
    /// Its last row.
    pub last_row: i64,
}

/// Deliveries of one link in one state.
struct DeliveryRange {
    link: i64,
    state: i64,
    rows: RangeInclusive<i64>,
}

impl Spool {
    /// The batches in retry backoff.
    pub fn resting_batches(&self) -> Vec<RestingBatch> {
        let links = self.config.links.iter().zip(&self.links);
        let resting = links.flat_map(|(link, SpoolLink { leases, .. })| {
            leases.resting().into_iter().map(|rows| RestingBatch {
                link: link.name.clone(),
                first_row: *rows.start(),
                last_row: *rows.end(),
            })
        });
        resting.collect()
    }

    /// The latest dead letters, newest first, with at most `bytes_max` bytes of each line.
    pub fn latest_dead_letters(&self, count: usize, bytes_max: usize) -> Result<Vec<DeadLetter>, SpoolError> {
        let sql = "SELECT id, at_ms, input, sender, reason, substr(line, 1, ?2) FROM reject ORDER BY id DESC LIMIT ?1";
        let mut statement = self.db.prepare_cached(sql)?;
        let letters = statement.query_map([count, bytes_max], dead_letter)?;
        Ok(letters.collect::<Result<_, _>>()?)
    }
}

fn dead_letter(row: &Row<'_>) -> Result<DeadLetter, rusqlite::Error> {
    let (reason, line): (String, _) = (row.get(4)?, row.get_ref(5)?.as_blob()?);
    Ok(DeadLetter {
        id: row.get(0)?,
        at_ms: Wall(row.get(1)?),
        input: row.get(2)?,
        sender: row.get(3)?,
        hint: line::hint(&reason, line),
        reason,
        line: String::from_utf8_lossy(line).into_owned(),
    })
}

impl Inspection {
    /// Opens the spool in `dir` for reading.
    pub fn open(dir: &Path) -> Result<Self, OpenError> {
        Self::read(file::existing_database(dir)?)
    }

    /// Opens the spool that this process owns. Only SQLite may open the file here, because closing any descriptor of a
    /// file releases all of the process's locks on it.
    pub fn open_own(dir: &Path) -> Result<Self, OpenError> {
        Self::read(file::database(dir))
    }

    fn read(path: PathBuf) -> Result<Self, OpenError> {
        match sqlite::open_to_read(&path) {
            Ok(db) => {
                // This may fail on a corrupt file. Each later read then reports its own error.
                drop(migration::read_as_present(&db));
                Ok(Self { db, path })
            }
            Err(cause) => Err(OpenError::Sqlite { path, cause }),
        }
    }

    /// The node that owns the spool.
    pub fn owner(&self) -> Result<String, OpenError> {
        let owner = self.db.query_row("SELECT node FROM owner", [], |row| row.get(0));
        owner.map_err(|cause| self.failed(cause))
    }

    /// The tallies of every link.
    pub fn links(&self) -> Result<Vec<LinkReport>, OpenError> {
        report::links(&self.db, None).map_err(|cause| self.failed(cause))
    }

    /// Measures the file as the running spool does, for comparison with [`crate::SpoolLimits`].
    pub fn usage(&self) -> Result<Usage, OpenError> {
        let spent = segments::spent(&self.db).unwrap_or_default().into_iter().map(|(_, bytes)| bytes);
        // The records and blocks of an older format cannot be read, so they count as backlog.
        let records_bytes = SeenBatches::count(&self.db, 0).map_or(0, |seen| seen.file_bytes());
        usage_of(&self.db, records_bytes, spent).map_err(|cause| self.failed(cause))
    }

    /// When the next hops confirmed the held batches, for each link that holds any.
    pub fn held(&self) -> Result<Vec<HeldTime>, OpenError> {
        let sql = "SELECT name, min(delivery.confirmed_ms), max(delivery.confirmed_ms), declared
                   FROM link CROSS JOIN delivery ON delivery.link = link.id AND delivery.state = 2 GROUP BY link.id";
        let held = |row: &Row<'_>| {
            Ok(HeldTime {
                link: row.get(0)?,
                confirmed: Period::from_ms(row.get(1)?, row.get(2)?),
                is_declared: row.get(3)?,
            })
        };
        let read = self.db.prepare(sql).and_then(|mut rows| rows.query_map([], held)?.collect());
        read.map_err(|cause| self.failed(cause))
    }

    /// The batches that `change` would affect.
    pub fn dry_run(&self, change: Change) -> Result<Vec<Touched>, ChangeError> {
        change::dry_run(&self.db, change)
    }

    /// All stored losses, newest first.
    pub fn losses(&self) -> Result<Vec<Loss>, OpenError> {
        losses::since(&self.db, Wall::MIN).map_err(|cause| self.failed(cause))
    }

    /// All stored outages, newest first.
    pub fn outages(&self) -> Result<Vec<Outage>, OpenError> {
        outages::all(&self.db).map_err(|cause| self.failed(cause))
    }

    /// A configuration for opening the spool while its agent is stopped, with the links and queues stored in the file.
    pub fn config(&self) -> Result<SpoolConfig, OpenError> {
        self.read_config().map_err(|cause| self.failed(cause))
    }

    fn read_config(&self) -> Result<SpoolConfig, rusqlite::Error> {
        let mut queues = self.db.prepare("SELECT name FROM queue ORDER BY id")?;
        let queues: Vec<String> = queues.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
        let (mut links, mut link_sets) = (Vec::new(), Vec::new());
        for StoredLink { name, queue, .. } in schema::links(&self.db)? {
            let queue = queues.iter().position(|known| *known == queue).unwrap_or(0);
            link_sets.push(LinkSet { queue, links: vec![links.len()] });
            links.push(LinkConfig { name, ..LinkConfig::default() });
        }
        let dir = self.path.parent().map(Path::to_owned).unwrap_or_default();
        // The reserve size depends on the limit, so choose a limit that keeps the reserve at its current size. The
        // reserve is capped, so the real limit may be higher. The usage gives a second lower bound, because held
        // batches leave an eighth of the limit free.
        let reserve = fs::metadata(dir.join(file::RESERVE));
        let (pages, free) = schema::page_counts(&self.db)?;
        let least_bytes = pages.saturating_sub(free) * crate::sqlite::PAGE_BYTES / 7 * 8;
        Ok(SpoolConfig {
            dir,
            node: self.db.query_row("SELECT node FROM owner", [], |row| row.get(0))?,
            queues: queues.into_iter().map(|name| QueueConfig { name, refuse_at_bytes: None }).collect(),
            links,
            link_sets,
            gathered: Vec::new(),
            nodes: None,
            max_size_bytes: reserve.ok().map(|reserve| least_bytes.max(reserve.len() * 4)),
            when_full: WhenFull::Refuse,
            is_from_file: true,
        })
    }

    /// Calls `show` with each dead letter from `since` onward, oldest first.
    pub fn dead_letters(
        &self,
        since: Wall,
        mut show: impl FnMut(DeadLetter) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let mut after = 0;
        loop {
            let slice = self.slice(after, since).map_err(|cause| self.failed(cause))?;
            let Some(last) = slice.last() else { return Ok(()) };
            after = last.id;
            for letter in slice {
                show(letter).map_err(OpenError::Output)?;
            }
        }
    }

    /// Recounts all rows against the tallies, checks that the tallies balance, and verifies every batch's checksum.
    /// Returns one message per error.
    pub fn verify(&self) -> Result<Vec<String>, OpenError> {
        let mut faults = self.recount().map_err(|cause| self.failed(cause))?;
        faults.extend(self.unbalanced().map_err(|cause| self.failed(cause))?);
        let (mut after, mut bodies) = (0, BodyReader::default());
        while let Some(last) =
            self.check_bytes(after, &mut bodies, &mut faults).map_err(|cause| self.failed(cause))?
        {
            after = last;
        }
        Ok(faults)
    }

    /// Compares the rows with the tallies in a single query, so that both come from one snapshot. 100,000 batches take
    /// a second or two.
    fn recount(&self) -> Result<Vec<String>, rusqlite::Error> {
        let mut statement = self.db.prepare(
            "WITH rows AS (
                 SELECT link, CASE state WHEN 0 THEN 'backlog' WHEN 1 THEN 'aside' ELSE 'held' END AS reason,
                        count(*) AS batches, sum(lines) AS lines, sum(stored_bytes) AS bytes
                 FROM delivery JOIN batch ON batch.id = delivery.batch GROUP BY link, state
             ), tallies AS (
                 SELECT link, reason, sum(batches) AS batches, sum(lines) AS lines, sum(bytes) AS bytes
                 FROM tally WHERE reason IN ('backlog', 'aside', 'held') GROUP BY link, reason
             )
             SELECT name, reason, coalesce(rows.batches, 0), coalesce(rows.lines, 0), coalesce(rows.bytes, 0),
                    coalesce(tallies.batches, 0), coalesce(tallies.lines, 0), coalesce(tallies.bytes, 0)
             FROM rows FULL JOIN tallies USING (link, reason) LEFT JOIN link ON link.id = link",
        )?;
        let mut found = statement.query([])?;
        let mut faults = Vec::new();
        while let Some(row) = found.next()? {
            let counted = Amount::read(row, 2)?;
            let tallied = Amount::read(row, 5)?;
            if counted != tallied {
                let link = row.get::<_, Option<String>>(0)?.unwrap_or_else(|| "unknown".to_owned());
                let account: String = row.get(1)?;
                faults.push(format!(
                    "link {link}, {account}: found {counted}, but the counters show {tallied}"
                ));
            }
        }
        Ok(faults)
    }

    /// Checks that everything each link has accepted is delivered, dropped or still in the spool. Skipped during a
    /// salvage, when this does not hold.
    fn unbalanced(&self) -> Result<Vec<String>, rusqlite::Error> {
        let mut statement = self.db.prepare(
            "SELECT name, total(lines) FILTER (WHERE reason = 'accepted') AS accepted,
                    total(lines) FILTER (WHERE reason NOT IN ('accepted', 'held')) AS rest
             FROM tally JOIN link ON link.id = link WHERE NOT EXISTS (SELECT 1 FROM salvage)
             GROUP BY link.id HAVING accepted <> rest",
        )?;
        let faults = statement.query_map([], |row| {
            let (link, accepted, rest): (String, f64, f64) = (row.get(0)?, row.get(1)?, row.get(2)?);
            Ok(format!(
                "link {link}: accepted {accepted} lines, but {rest} are delivered, dropped or still in the spool"
            ))
        })?;
        faults.collect()
    }

    /// Verifies the bodies of one slice of batches after `after`. Returns the last id, or `None` at the end.
    fn check_bytes(
        &self,
        after: i64,
        bodies: &mut BodyReader,
        faults: &mut Vec<String>,
    ) -> Result<Option<i64>, rusqlite::Error> {
        let mut statement = self.db.prepare_cached(
            "SELECT batch.id, encoding, checksum, block, coalesce(bytes, inline)
             FROM batch LEFT JOIN body ON body.id = batch.id WHERE batch.id > ?1 ORDER BY batch.id LIMIT ?2",
        )?;
        let mut rows = statement.query(params![after, SLICE])?;
        let mut last = None;
        while let Some(row) = rows.next()? {
            let id: i64 = row.get(0)?;
            if bodies.of_row(&self.db, row)?.is_none() {
                faults.push(format!("batch {id}: its data is missing or corrupt"));
            }
            last = Some(id);
        }
        Ok(last)
    }

    /// Calls `show` with every batch that matches `filter`, oldest first.
    pub fn batches(
        &self,
        filter: &BatchFilter<'_>,
        mut show: impl FnMut(StoredBatch) -> std::io::Result<()>,
    ) -> Result<(), OpenError> {
        let ranges = self.ranges(filter).map_err(|cause| self.failed(cause))?;
        let (mut after, mut bodies) = (0, BodyReader::default());
        // Read one batch at a time, so that each read is short regardless of batch size.
        while let Some(id) = self.next_of(&ranges, after).map_err(|cause| self.failed(cause))? {
            after = id;
            if let Some(stored_batch) =
                self.stored_batch(id, &mut bodies).map_err(|cause| self.failed(cause))?
            {
                show(stored_batch).map_err(OpenError::Output)?;
            }
        }
        Ok(())
    }

    fn ranges(&self, filter: &BatchFilter<'_>) -> Result<Vec<DeliveryRange>, rusqlite::Error> {
        let mut ranges = Vec::new();
        // The file may be corrupt, so read only the required columns.
        let mut links = self.db.prepare("SELECT id, name FROM link ORDER BY id")?;
        for link in links.query_map([], |row| row.try_into())? {
            let (link, name): (i64, String) = link?;
            if filter.link.is_some_and(|only| only != name) {
                continue;
            }
            let all = |state| DeliveryRange { link, state, rows: 0..=i64::MAX };
            ranges.extend(filter.waiting.then(|| all(schema::WAITING)));
            ranges.extend(filter.set_aside.then(|| all(schema::ASIDE)));
            let resting = filter.resting.iter().filter(|resting| resting.link == name);
            let rows = resting.map(|resting| resting.first_row..=resting.last_row);
            ranges.extend(rows.map(|rows| DeliveryRange { link, state: schema::WAITING, rows }));
        }
        Ok(ranges)
    }

    /// The first batch after `after` that is in one of `ranges`.
    fn next_of(&self, ranges: &[DeliveryRange], after: i64) -> Result<Option<i64>, rusqlite::Error> {
        let mut next = self.db.prepare_cached(
            "SELECT min(batch) FROM delivery WHERE link = ?1 AND state = ?2 AND batch BETWEEN ?3 AND ?4",
        )?;
        let mut first = None;
        for DeliveryRange { link, state, rows } in ranges {
            let from = (after + 1).max(*rows.start());
            let found = next.query_row(params![link, state, from, rows.end()], |row| row.get(0))?;
            first = first.into_iter().chain::<Option<i64>>(found).min();
        }
        Ok(first)
    }

    fn stored_batch(&self, id: i64, bodies: &mut BodyReader) -> Result<Option<StoredBatch>, rusqlite::Error> {
        let sql = "SELECT queue.name, origin, epoch, seq, raw_bytes, encoding, hops, part_of, coalesce(bytes, inline), block
                   FROM batch JOIN queue ON queue.id = batch.queue JOIN identity ON identity.id = batch.identity
                   LEFT JOIN body ON body.id = batch.id WHERE batch.id = ?1";
        self.db
            .prepare_cached(sql)?
            .query_row([id], |row| {
                let body = bodies.unchecked(&self.db, id, row.get(9)?, row.get_ref(8)?.as_blob_or_null()?)?;
                let invalid = || std::io::Error::from(std::io::ErrorKind::InvalidData);
                let content = match body.as_deref() {
                    Some(body) => match schema::encoding_of_row(row.get(5)?, body).map(|it| it.frame(body)) {
                        Some(Some(frame)) => zstd::bulk::decompress(frame, row.get(4)?),
                        Some(None) => Ok(body.to_vec()),
                        None => Err(invalid()),
                    },
                    None => Err(invalid()),
                };
                let lines = content.and_then(|content| schema::lines(content).ok_or_else(invalid));
                let number = Number {
                    origin: row.get::<_, String>(1)?.into(),
                    epoch: Epoch(row.get(2)?),
                    seq: row.get(3)?,
                };
                Ok(StoredBatch {
                    number,
                    queue: row.get(0)?,
                    hops: row.get(6)?,
                    part_of: row.get(7)?,
                    lines: lines.map_err(|error| error.to_string()),
                })
            })
            .optional()
    }

    fn slice(&self, after: i64, since: Wall) -> Result<Vec<DeadLetter>, rusqlite::Error> {
        let sql = "SELECT id, at_ms, input, sender, reason, line FROM reject
                   WHERE id > ?1 AND at_ms >= ?2 ORDER BY id LIMIT ?3";
        let mut statement = self.db.prepare_cached(sql)?;
        let letters = statement.query_map(params![after, since.0, SLICE], dead_letter)?;
        letters.collect()
    }

    fn failed(&self, cause: rusqlite::Error) -> OpenError {
        OpenError::Sqlite { path: self.path.clone(), cause }
    }
}
