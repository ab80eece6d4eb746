//! The `bucket` table, which has one row per [fragment](crate::buckets).
//!
//! The header consists of six little-endian 64-bit integers: the start and the length of the bucket in seconds, the
//! number of points, the uncompressed size and the CRC32C of the body, and the CRC32C of these five. Unlike a column,
//! it cannot be corrupted unnoticed, which would move points to another bucket.

use std::time::Duration;

use forwarder::crc::crc32c;
use rusqlite::{Connection, OptionalExtension as _, params};

use crate::buckets::{Bucket, BucketFragment, StoredFragment};
use crate::ids::LinkRowId;
use crate::tables::tally::{self, TallyAccount};

/// The rows of the table.
#[derive(Default)]
pub(crate) struct FragmentListing {
    /// In commit order.
    pub(crate) fragments: Vec<StoredFragment>,
    /// The rows whose header is corrupt.
    pub(crate) corrupt_ids: Vec<i64>,
}

/// Stores `fragment` under `id`, or else after all others.
pub(crate) fn insert(
    tx: &Connection,
    id: Option<i64>,
    fragment: &BucketFragment,
) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("INSERT INTO bucket (id, header, body) VALUES (?1, ?2, ?3)")?
        .execute(params![id, encode_header(fragment), &*fragment.body])?;
    Ok(())
}

pub(crate) fn delete(tx: &Connection, id: i64) -> Result<(), rusqlite::Error> {
    tx.prepare_cached("DELETE FROM bucket WHERE id = ?1")?.execute([id])?;
    Ok(())
}

pub(crate) fn list(db: &Connection) -> Result<FragmentListing, rusqlite::Error> {
    let mut statement = db.prepare_cached("SELECT id, header FROM bucket ORDER BY id")?;
    let mut rows = statement.query([])?;

    let mut listing = FragmentListing::default();
    while let Some(row) = rows.next()? {
        let id = row.get(0)?;
        match decode_header(id, row.get_ref(1)?.as_blob().unwrap_or_default()) {
            Some(fragment) => listing.fragments.push(fragment),
            None => listing.corrupt_ids.push(id),
        }
    }
    Ok(listing)
}

/// The number of points that the table should have, according to the tallies.
pub(crate) fn count_open_points(db: &Connection) -> Result<i64, rusqlite::Error> {
    Ok(tally::link_total(db, LinkRowId::NODE, TallyAccount::OpenBuckets)?.lines)
}

/// The total size of all bodies, which SQLite knows without reading them.
pub(crate) fn count_stored_bytes(db: &Connection) -> Result<u64, rusqlite::Error> {
    let bytes: i64 = db
        .prepare_cached("SELECT coalesce(sum(length(body)), 0) FROM bucket")?
        .query_row([], |row| row.get(0))?;
    Ok(bytes.unsigned_abs())
}

/// Whether the row of `stored` is unchanged.
pub(crate) fn exists(db: &Connection, stored: &StoredFragment) -> Result<bool, rusqlite::Error> {
    let header = read_blob(db, "SELECT header FROM bucket WHERE id = ?1", stored.id)?;
    Ok(decode_header(stored.id, &header) == Some(*stored))
}

/// Reads a fragment. Returns `None` if it is missing or corrupt.
pub(crate) fn read(
    db: &Connection,
    stored: &StoredFragment,
) -> Result<Option<BucketFragment>, rusqlite::Error> {
    let StoredFragment { id, bucket, points, raw_bytes, checksum } = *stored;
    let body = read_blob(db, "SELECT body FROM bucket WHERE id = ?1", id)?;
    if crc32c(&body) != checksum {
        return Ok(None);
    }
    Ok(Some(BucketFragment { bucket, points, raw_bytes, body: body.into() }))
}

/// Describes each corrupt row.
pub(crate) fn verify(db: &Connection) -> Result<Vec<String>, rusqlite::Error> {
    // One snapshot, because a running agent replaces rows.
    let _read_transaction = db.unchecked_transaction()?;

    let FragmentListing { fragments, mut corrupt_ids } = list(db)?;
    for fragment in &fragments {
        if read(db, fragment)?.is_none() {
            corrupt_ids.push(fragment.id);
        }
    }
    Ok(corrupt_ids
        .iter()
        .map(|id| format!("aggregation fragment {id}: its data is corrupt"))
        .collect())
}

/// Returns an empty blob if the row is missing or the value has another type.
fn read_blob(db: &Connection, sql: &str, id: i64) -> Result<Vec<u8>, rusqlite::Error> {
    let blob = db
        .prepare_cached(sql)?
        .query_row([id], |row| Ok(row.get_ref(0)?.as_blob().unwrap_or_default().to_vec()))
        .optional()?;
    Ok(blob.unwrap_or_default())
}

fn encode_header(fragment: &BucketFragment) -> Vec<u8> {
    let fields = [
        fragment.bucket.start.cast_unsigned(),
        fragment.bucket.interval.as_secs(),
        fragment.points.cast_unsigned(),
        fragment.raw_bytes as u64,
        crc32c(&fragment.body).into(),
    ];

    let mut header = fields.map(u64::to_le_bytes).concat();
    header.extend(u64::from(crc32c(&header)).to_le_bytes());
    header
}

fn decode_header(id: i64, header: &[u8]) -> Option<StoredFragment> {
    let (fields, header_checksum) = header.split_last_chunk()?;
    if u64::from(crc32c(fields)) != u64::from_le_bytes(*header_checksum) {
        return None;
    }

    let (&[start, seconds, points, raw_bytes, checksum], []) = fields.as_chunks() else {
        return None;
    };
    Some(StoredFragment {
        id,
        bucket: Bucket {
            start: i64::from_le_bytes(start),
            interval: Duration::from_secs(u64::from_le_bytes(seconds)),
        },
        points: i64::from_le_bytes(points),
        raw_bytes: u64::from_le_bytes(raw_bytes).try_into().ok()?,
        checksum: u64::from_le_bytes(checksum).try_into().ok()?,
    })
}
