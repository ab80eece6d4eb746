//! Converts version 1 sequence number records. They may fill the file, so only the newest epochs are read.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use forwarder::{Epoch, TimeRange, WallTime};
use rusqlite::types::Value;
use rusqlite::{Connection, params, params_from_iter};

use super::SchemaVersion;
use crate::tables::seen::{self, SeqChunks, SeqRecordStore, SeqSetName};

/// The old records that contain sequence numbers of one epoch.
#[derive(Default)]
struct V1EpochRecords {
    /// Orders the epochs by the arrival of their latest batch.
    update_counter: i64,
    /// The records that name the source of the batches come first.
    records: Vec<Arc<str>>,
}

/// Returns an in-memory database with the records of `old_db` in the current format.
pub(super) fn convert_v1_records(
    old_db: &Connection,
    schema: SchemaVersion,
) -> Result<Connection, rusqlite::Error> {
    let new_db = Connection::open_in_memory()?;
    new_db.execute_batch(&SchemaVersion::Current.sql())?;
    let mut seen = SeqRecordStore::load(&new_db, u64::MAX)?;
    let epochs = read_v1_epochs(old_db, schema)?;

    // Version 1 also evicts its eviction markers, and its early variant does not record batch outcomes.
    let has_evictions = epochs
        .values()
        .flat_map(|epoch| &epoch.records)
        .any(|name| matches!(SeqSetName::parse(name), SeqSetName::EvictedFrom(_)));
    let lacks_outcomes = has_evictions || schema == SchemaVersion::V1Early;

    let sources = group_by_source(&epochs);
    let max_epochs = seen::max_epochs_per_source(sources.len());
    let accepted_at = TimeRange {
        first: WallTime::EPOCH,
        last: seen::accept_time_upper_bound(&new_db)?,
    };
    if has_evictions {
        seen::record_seq_eviction(&new_db, seen::ANY_ORIGIN, accepted_at.last)?;
    }

    for (source, mut source_epochs) in sources {
        source_epochs.sort_unstable_by_key(|(_, old_epoch)| old_epoch.update_counter);
        let excess_epochs = source_epochs.len().saturating_sub(max_epochs);
        if excess_epochs > 0 {
            seen::record_seq_eviction(&new_db, source, accepted_at.last)?;
        }

        for (&epoch, old_epoch) in source_epochs.into_iter().skip(excess_epochs) {
            for record in &old_epoch.records {
                let names = converted_record_names(record, lacks_outcomes);
                for chunks in read_v1_chunks(old_db, schema, record, epoch)? {
                    for name in &names {
                        seen.add_chunks(&new_db, name, epoch, &chunks, accepted_at)?;
                    }
                }
            }
        }
        seen.trim_to_budget(&new_db)?;
    }
    Ok(new_db)
}

/// Groups the epochs by their source. Omits epochs whose records name no source.
fn group_by_source(
    epochs: &HashMap<Epoch, V1EpochRecords>,
) -> BTreeMap<&str, Vec<(&Epoch, &V1EpochRecords)>> {
    let mut sources: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (epoch, old_epoch) in epochs {
        if let Some(source) = old_epoch
            .records
            .first()
            .and_then(|record| SeqSetName::source_name(record))
        {
            sources.entry(source).or_default().push((epoch, old_epoch));
        }
    }
    sources
}

/// The records that get the sequence numbers of `old_record`.
fn converted_record_names(old_record: &str, lacks_outcomes: bool) -> Vec<String> {
    let mut names = vec![old_record.to_owned()];
    if SeqSetName::source_name(old_record).is_none() {
        return names;
    }

    // Version 1 stored no checksums for the batches that it received.
    let is_from_other_node = !matches!(SeqSetName::parse(old_record), SeqSetName::NumberedBy(_));
    if is_from_other_node {
        names.push(SeqSetName::NoChecksum.to_string());
    }
    if lacks_outcomes {
        names.push(SeqSetName::EvictedFrom("").to_string());
    }
    names
}

fn read_v1_epochs(
    old_db: &Connection,
    schema: SchemaVersion,
) -> Result<HashMap<Epoch, V1EpochRecords>, rusqlite::Error> {
    let mut statement = old_db.prepare(match schema {
        SchemaVersion::V1Early => {
            "SELECT origin, epoch, id FROM identity WHERE id IN (SELECT identity FROM seen)"
        }
        _ => "SELECT record, epoch, max(grown) FROM seen GROUP BY record, epoch",
    })?;
    let mut rows = statement.query([])?;

    let mut epochs = HashMap::<Epoch, V1EpochRecords>::new();
    let mut names = HashSet::<Arc<str>>::new();
    while let Some(row) = rows.next()? {
        // Intern the names, because many epochs share each of them.
        let record: Arc<str> = row.get(0)?;
        let record = names.get(&record).cloned().unwrap_or(record);
        names.insert(Arc::clone(&record));

        let epoch = epochs.entry(Epoch(row.get(1)?)).or_default();
        if SeqSetName::source_name(&record).is_some() {
            epoch.update_counter = epoch.update_counter.max(row.get(2)?);
            epoch.records.insert(0, record);
        } else {
            epoch.records.push(record);
        }
    }
    Ok(epochs)
}

/// The sequence numbers of one epoch in an old record, skipping corrupt rows.
fn read_v1_chunks(
    old_db: &Connection,
    schema: SchemaVersion,
    record: &str,
    epoch: Epoch,
) -> Result<Vec<SeqChunks>, rusqlite::Error> {
    if schema == SchemaVersion::V1Early {
        let mut statement = old_db.prepare_cached(
            "SELECT first, last FROM seen WHERE identity = (SELECT id FROM identity WHERE origin = ?1 AND epoch = ?2)",
        )?;
        let ranges: Vec<_> = statement
            .query_map(params![record, epoch.0], |row| Ok((row.get(0)?, row.get(1)?)))?
            .collect::<Result<_, _>>()?;
        return Ok(SeqChunks::from_ranges(&ranges));
    }

    let sql = "SELECT first, last, bits, checksum FROM seen WHERE record = ?1 AND epoch = ?2";
    let mut statement = old_db.prepare_cached(sql)?;
    statement
        .query_map(params![record, epoch.0], seen::read_chunks)?
        .filter_map(Result::transpose)
        .collect()
}

/// Copies converted records into the empty tables of `tx`.
pub(super) fn copy_converted_records(
    converted_db: &Connection,
    tx: &Connection,
) -> Result<(), rusqlite::Error> {
    for table in ["seen", "forgotten"] {
        let mut select = converted_db.prepare(&format!("SELECT * FROM {table}"))?;
        let columns = select.column_count();
        let placeholders = vec!["?"; columns].join(", ");
        let mut insert = tx.prepare(&format!("INSERT INTO {table} VALUES ({placeholders})"))?;

        let mut rows = select.query([])?;
        while let Some(row) = rows.next()? {
            let values = (0..columns)
                .map(|column| row.get(column))
                .collect::<Result<Vec<Value>, _>>()?;
            insert.execute(params_from_iter(values))?;
        }
    }
    Ok(())
}
