//! Copies a `batch` row column by column, so that a corrupt value in an unused column does not lose the batch.

use forwarder::{Epoch, TimeRange};
use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension};

use crate::ids::{BatchRowId, LinkRowId};

/// The number of columns in the `batch` table.
const COLUMN_COUNT: usize = 17;

// The indices of the columns that may change when a row is copied.
const QUEUE_COLUMN: usize = 1;
const IDENTITY_COLUMN: usize = 2;
const BLOCK_COLUMN: usize = 15;
const INLINE_COLUMN: usize = 16;

/// The row of a batch in the corrupt file.
pub(crate) struct SalvagedBatchRow {
    pub(crate) id: BatchRowId,
    pub(crate) columns: Vec<Value>,
    pub(crate) identity: SalvagedEpochSource,
    pub(crate) seq: u64,
    /// The batch's original sequence number, if this node renumbered it.
    pub(crate) original_id: Option<String>,
    /// `None` if it cannot be read.
    pub(crate) queue: Option<i64>,
    /// The block that stores its content.
    pub(crate) block: Option<BatchRowId>,
    pub(crate) lines: i64,
    pub(crate) stored_bytes: i64,
    pub(crate) accepted_at: TimeRange,
}

/// The source of a batch's origin and epoch.
#[derive(Clone, Copy)]
pub(crate) enum SalvagedEpochSource {
    /// A row of the table `identity` in the corrupt file.
    Stored(i64),
    /// The batch gets a new sequence number in this epoch.
    New(Epoch),
}

/// The columns that locate and verify the body of a batch.
pub(crate) struct ChecksumAndInlineBody {
    pub(crate) checksum: u32,
    pub(crate) inline: Option<Vec<u8>>,
}

impl SalvagedBatchRow {
    /// Reads the row of batch `id`; `None` if there is none.
    pub(crate) fn read(
        corrupt_db: &Connection,
        id: BatchRowId,
    ) -> Result<Option<(Self, ChecksumAndInlineBody)>, rusqlite::Error> {
        let mut statement = corrupt_db.prepare_cached("SELECT * FROM batch WHERE id = ?1")?;
        let result = statement.query_row([id], |row| {
            let columns = (0..row.as_ref().column_count())
                .map(|column| row.get(column))
                .collect::<Result<_, _>>()?;
            let batch_row = Self {
                id,
                columns,
                identity: SalvagedEpochSource::Stored(row.get(IDENTITY_COLUMN)?),
                seq: row.get("seq")?,
                original_id: row.get("part_of")?,
                queue: row.get("queue")?,
                // An earlier release has no such column.
                block: row.get("block").unwrap_or_default(),
                lines: row.get("lines")?,
                stored_bytes: row.get("stored_bytes")?,
                accepted_at: TimeRange::from_ms(row.get("accepted_first_ms")?, row.get("accepted_last_ms")?),
            };
            let body_columns = ChecksumAndInlineBody {
                checksum: row.get("checksum")?,
                inline: row.get("inline").unwrap_or_default(),
            };
            Ok((batch_row, body_columns))
        });
        result.optional()
    }

    /// Replaces an unreadable queue with the queue of `link`.
    pub(crate) fn set_queue_from_link(
        &mut self,
        tx: &Connection,
        link: LinkRowId,
    ) -> Result<(), rusqlite::Error> {
        let sql = "SELECT coalesce(min(queue.id), 1) FROM link JOIN queue ON queue.name = link.queue WHERE link.id = ?1";
        self.columns[QUEUE_COLUMN] = tx.prepare_cached(sql)?.query_row([link], |row| row.get(0))?;
        Ok(())
    }

    /// Inserts the row, without an inline body. `identity` refers to the new file.
    pub(crate) fn insert(&mut self, tx: &Connection, identity: i64) -> Result<(), rusqlite::Error> {
        self.columns[IDENTITY_COLUMN] = Value::Integer(identity);
        self.columns.resize(COLUMN_COUNT, Value::Null);
        self.columns[BLOCK_COLUMN] = self.block.map(|block| block.0).into();
        self.columns[INLINE_COLUMN] = Value::Null;

        let placeholders = ["?"; COLUMN_COUNT].join(", ");
        tx.prepare_cached(&format!("INSERT INTO batch VALUES ({placeholders})"))?
            .execute(rusqlite::params_from_iter(&self.columns))?;
        Ok(())
    }
}
