//! Finds the ids of the batches that a corrupt file may contain.
//!
//! Every batch appears in both `batch` and `delivery`, so `delivery` is the fallback for a corrupt `batch` page. `body`
//! cannot serve that purpose, because it lacks compacted and inline batches. It contributes the batches of which only
//! the body is readable.

use rusqlite::Connection;

use super::batch::CorruptRowError;
use crate::ids::BatchRowId;
use crate::tables::salvage::corrupt_file::{self, SalvageBatchIdSource};

/// Iterates over every id that may be in the file, in ascending order. If the next id cannot be looked up, it probes
/// consecutive ids, so that a corrupt page hides only its own rows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SalvageCursor {
    pub(super) last_visited_id: BatchRowId,
    /// The highest id to probe.
    pub(super) max_id: BatchRowId,
    /// Number of ids probed since the last successful lookup.
    probe_count: u32,
}

impl SalvageCursor {
    /// A corrupt leaf page hides fewer ids than this. A corrupt interior page may hide any number of ids, but probing
    /// cannot reach those anyway.
    const MAX_PROBES: u32 = 65_536;

    pub(super) fn new(after: BatchRowId, max_id: BatchRowId) -> Self {
        Self { last_visited_id: after, max_id, probe_count: 0 }
    }

    /// The next id that may be in `corrupt_db`.
    pub(super) fn advance(&mut self, corrupt_db: &Connection) -> Option<BatchRowId> {
        let next = match self.look_up_next_id(corrupt_db, self.last_visited_id) {
            Ok(next) => {
                self.probe_count = 0;
                next?
            }
            Err(CorruptRowError) if self.probe_count < Self::MAX_PROBES => {
                self.probe_count += 1;
                self.last_visited_id
                    .checked_add(1)
                    .filter(|next| *next <= self.max_id)?
            }
            Err(CorruptRowError) => {
                self.probe_count = 0;
                let next_body =
                    next_id_in_table(corrupt_db, SalvageBatchIdSource::Bodies, self.last_visited_id)
                        .unwrap_or_default();
                match (self.find_id_after_corruption(corrupt_db), next_body) {
                    (Some(batch), Some(body)) => batch.min(body),
                    (Some(id), None) | (None, Some(id)) => id,
                    (None, None) => return None,
                }
            }
        };

        self.last_visited_id = next;
        Some(next)
    }

    /// The smallest id in the tables after `after`. Fails if corruption may be hiding a smaller one.
    fn look_up_next_id(
        &self,
        corrupt_db: &Connection,
        after: BatchRowId,
    ) -> Result<Option<BatchRowId>, CorruptRowError> {
        let next_batch = match next_id_in_table(corrupt_db, SalvageBatchIdSource::Batches, after) {
            Ok(id) => id,
            Err(CorruptRowError) => next_id_in_table(corrupt_db, SalvageBatchIdSource::Deliveries, after)?,
        };
        let next_body = next_id_in_table(corrupt_db, SalvageBatchIdSource::Bodies, after);

        match (next_batch, next_body) {
            (Some(batch), Ok(Some(body))) => Ok(Some(batch.min(body))),
            (Some(batch), Ok(None) | Err(CorruptRowError)) => Ok(Some(batch)),
            (None, next_body) => next_body,
        }
    }

    /// Finds the smallest id after the corrupt range by exponential search.
    fn find_id_after_corruption(&self, corrupt_db: &Connection) -> Option<BatchRowId> {
        // Double the step until a lookup succeeds.
        let mut corrupt_id = self.last_visited_id;
        let mut step = 1_i64;
        let mut readable_id = loop {
            let candidate = corrupt_id.checked_add(step)?;
            if candidate > self.max_id {
                return None;
            }
            if self.look_up_next_id(corrupt_db, candidate).is_ok() {
                break candidate;
            }
            corrupt_id = candidate;
            step = step.saturating_mul(2);
        };

        // Bisect the last step.
        while readable_id - corrupt_id > 1 {
            let middle = corrupt_id + (readable_id - corrupt_id) / 2;
            match self.look_up_next_id(corrupt_db, middle) {
                Ok(_) => readable_id = middle,
                Err(CorruptRowError) => corrupt_id = middle,
            }
        }

        self.look_up_next_id(corrupt_db, readable_id).ok().flatten()
    }
}

/// The id that follows `after` in `table`.
fn next_id_in_table(
    corrupt_db: &Connection,
    table: SalvageBatchIdSource,
    after: BatchRowId,
) -> Result<Option<BatchRowId>, CorruptRowError> {
    match corrupt_file::next_id(corrupt_db, table, after)? {
        // SQLite does not check that the rows of a page are in order.
        Some(id) if id <= after => Err(CorruptRowError),
        id => Ok(id),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::ops::RangeInclusive;
    use std::path::{Path, PathBuf};

    use tempfile::TempDir;

    use super::*;

    const PAGE_BYTES: usize = 4096;

    /// A file that holds both tables with these ids and nothing else.
    fn create_tables(ids: RangeInclusive<i64>, step: usize) -> (TempDir, PathBuf) {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tables.db");
        let db = Connection::open(&path).unwrap();

        for table in ["batch", "body"] {
            db.execute(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY)"), [])
                .unwrap();
            db.execute_batch("BEGIN").unwrap();
            for id in ids.clone().step_by(step) {
                db.execute(&format!("INSERT INTO {table} VALUES (?1)"), [id]).unwrap();
            }
            db.execute_batch("COMMIT").unwrap();
        }
        (dir, path)
    }

    fn root_page(path: &Path, table: &str) -> usize {
        let sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?1";
        Connection::open(path)
            .unwrap()
            .query_row(sql, [table], |row| row.get(0))
            .unwrap()
    }

    fn cursor_over_file(path: &Path) -> SalvageCursor {
        let last = corrupt_file::max_readable_batch_id(&Connection::open(path).unwrap());
        SalvageCursor::new(BatchRowId::NONE, last.unwrap_or(BatchRowId::MAX))
    }

    fn iterate_ids(path: &Path, mut ids: SalvageCursor) -> impl Iterator<Item = i64> {
        let db = Connection::open(path).unwrap();
        std::iter::from_fn(move || ids.advance(&db)).map(|id| id.0)
    }

    /// The newest page is the most likely to be corrupt.
    #[test]
    fn after_a_corrupt_last_page_only_ids_of_the_other_table_are_tried() {
        const LAST: i64 = 5000;
        let (_dir, path) = create_tables(1..=LAST, 1);

        let mut file = fs::read(&path).unwrap();
        let page = &file[(root_page(&path, "batch") - 1) * PAGE_BYTES..][..PAGE_BYTES];
        let last_child = u32::from_be_bytes(page[8..12].try_into().unwrap());
        let child_offset = (usize::try_from(last_child).unwrap() - 1) * PAGE_BYTES;
        file[child_offset..][..PAGE_BYTES].fill(0xa5);
        fs::write(&path, file).unwrap();

        assert!(iterate_ids(&path, cursor_over_file(&path)).eq(1..=LAST));
    }

    #[test]
    fn ids_out_of_order_are_visited_once() {
        let (_dir, path) = create_tables(5..=13, 4);

        let mut file = fs::read(&path).unwrap();
        for table in ["batch", "body"] {
            let page = (root_page(&path, table) - 1) * PAGE_BYTES;
            // A cell: the length of the record, the row's id, and a record of one NULL.
            let cell = file[page..][..PAGE_BYTES]
                .windows(4)
                .position(|cell| cell == [2, 13, 2, 0])
                .unwrap();
            file[page + cell + 1] = 3;
        }
        fs::write(&path, file).unwrap();

        assert_eq!(
            iterate_ids(&path, cursor_over_file(&path))
                .take(100)
                .collect::<Vec<_>>(),
            [5, 9]
        );
    }

    /// Covers both ways of finding the next id: probing consecutive ids, and exponential search.
    #[test]
    fn no_row_after_a_corrupt_page_is_skipped() {
        const LAST: i64 = 5000;
        let (_dir, path) = create_tables(1..=LAST, 1);

        let mut file = fs::read(&path).unwrap();
        for table in ["batch", "body"] {
            let page = &file[(root_page(&path, table) - 1) * PAGE_BYTES..][..PAGE_BYTES];
            let first = usize::from(u16::from_be_bytes([page[12], page[13]]));
            let child = u32::from_be_bytes(page[first..first + 4].try_into().unwrap());
            let child_offset = (usize::try_from(child).unwrap() - 1) * PAGE_BYTES;
            file[child_offset..][..PAGE_BYTES].fill(0xa5);
        }
        fs::write(&path, file).unwrap();

        let search_cursor = SalvageCursor {
            probe_count: SalvageCursor::MAX_PROBES,
            ..cursor_over_file(&path)
        };
        let mut searched_ids = iterate_ids(&path, search_cursor);
        let first = searched_ids.next().unwrap();
        assert!((2..LAST).contains(&first), "{first}");
        assert_eq!(
            search_cursor
                .look_up_next_id(&Connection::open(&path).unwrap(), BatchRowId(first - 2))
                .ok(),
            None
        );
        assert!(searched_ids.eq(first + 1..=LAST));

        assert!(iterate_ids(&path, cursor_over_file(&path)).eq(1..=LAST));
    }
}
