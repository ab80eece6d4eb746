//! Converts version 1 sequence number records. They may fill the file, so only the newest epochs are read.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use forwarder::{Epoch, Period, Wall};
use rusqlite::types::Value;
use rusqlite::{Connection, params, params_from_iter};

use super::Form;
use crate::tables::seen::{self, Chunks, Record, SeenBatches};

/// The old records that contain sequence numbers of one epoch.
#[derive(Default)]
struct OldEpoch {
    /// Orders the epochs by the arrival of their latest batch.
    grown: i64,
    /// The records that name the source of the batches come first.
    records: Vec<Arc<str>>,
}

/// Returns an in-memory database with the records of `old` in the current format.
pub(super) fn convert(old: &Connection, form: Form) -> Result<Connection, rusqlite::Error> {
    let new = Connection::open_in_memory()?;
    new.execute_batch(&Form::Present.sql())?;
    let mut seen = SeenBatches::count(&new, u64::MAX)?;
    let epochs = epochs(old, form)?;
    // Version 1 also evicts its eviction markers, and its early variant does not record batch outcomes.
    let has_forgotten = epochs
        .values()
        .flat_map(|epoch| &epoch.records)
        .any(|name| matches!(Record::of(name), Record::Forgotten(_)));
    let lacks_ends = has_forgotten || form == Form::Early1;
    let mut sources: BTreeMap<&str, Vec<(&Epoch, &OldEpoch)>> = BTreeMap::new();
    for (epoch, of_epoch) in &epochs {
        if let Some(source) = of_epoch.records.first().and_then(|record| Record::source_of(record)) {
            sources.entry(source).or_default().push((epoch, of_epoch));
        }
    }
    let (epochs_max, until) = (seen::epochs_max(sources.len()), seen::latest_possible(&new)?);
    if has_forgotten {
        seen::note_forgotten(&new, seen::ANY_ORIGIN, until)?;
    }
    for (source, mut epochs) in sources {
        epochs.sort_unstable_by_key(|(_, of_epoch)| of_epoch.grown);
        let too_many = epochs.len().saturating_sub(epochs_max);
        if too_many > 0 {
            seen::note_forgotten(&new, source, until)?;
        }
        for (epoch, of_epoch) in epochs.into_iter().skip(too_many) {
            for record in &of_epoch.records {
                let came = Record::source_of(record).is_some();
                let mut names = vec![record.to_string()];
                let was_taken = came && !matches!(Record::of(record), Record::Numbered(_));
                names.extend(was_taken.then(|| Record::Unchecked.to_string()));
                names.extend((came && lacks_ends).then(|| Record::Forgotten("").to_string()));
                for chunks in rows(old, form, record, *epoch)? {
                    for name in &names {
                        seen.add_chunks(
                            &new,
                            name,
                            *epoch,
                            &chunks,
                            Period { first: Wall::EPOCH, last: until },
                        )?;
                    }
                }
            }
        }
        seen.trim(&new)?;
    }
    Ok(new)
}

fn epochs(old: &Connection, form: Form) -> Result<HashMap<Epoch, OldEpoch>, rusqlite::Error> {
    let mut rows = old.prepare(match form {
        Form::Early1 => "SELECT origin, epoch, id FROM identity WHERE id IN (SELECT identity FROM seen)",
        _ => "SELECT record, epoch, max(grown) FROM seen GROUP BY record, epoch",
    })?;
    let mut rows = rows.query([])?;
    let (mut epochs, mut names) = (HashMap::<Epoch, OldEpoch>::new(), HashSet::<Arc<str>>::new());
    while let Some(row) = rows.next()? {
        let record: Arc<str> = row.get(0)?;
        let record = names.get(&record).cloned().unwrap_or(record);
        names.insert(Arc::clone(&record));
        let epoch = epochs.entry(Epoch(row.get(1)?)).or_default();
        if Record::source_of(&record).is_some() {
            epoch.grown = epoch.grown.max(row.get(2)?);
            epoch.records.insert(0, record);
        } else {
            epoch.records.push(record);
        }
    }
    Ok(epochs)
}

/// The sequence numbers of one epoch in an old record, skipping corrupt rows.
fn rows(old: &Connection, form: Form, record: &str, epoch: Epoch) -> Result<Vec<Chunks>, rusqlite::Error> {
    if form == Form::Early1 {
        let mut ranges = old.prepare_cached(
            "SELECT first, last FROM seen WHERE identity = (SELECT id FROM identity WHERE origin = ?1 AND epoch = ?2)",
        )?;
        let ranges = ranges.query_map(params![record, epoch.0], |row| Ok((row.get(0)?, row.get(1)?)))?;
        return Ok(Chunks::of_ranges(&ranges.collect::<Result<Vec<_>, _>>()?));
    }
    let sql = "SELECT first, last, bits, checksum FROM seen WHERE record = ?1 AND epoch = ?2";
    let mut rows = old.prepare_cached(sql)?;
    rows.query_map(params![record, epoch.0], seen::read_chunks)?.filter_map(Result::transpose).collect()
}

/// Copies converted records into the empty tables of `into`.
pub(super) fn copy(converted: &Connection, into: &Connection) -> Result<(), rusqlite::Error> {
    for table in ["seen", "forgotten"] {
        let mut rows = converted.prepare(&format!("SELECT * FROM {table}"))?;
        let columns = rows.column_count();
        let mut insert =
            into.prepare(&format!("INSERT INTO {table} VALUES ({})", vec!["?"; columns].join(", ")))?;
        let mut rows = rows.query([])?;
        while let Some(row) = rows.next()? {
            let values = (0..columns).map(|column| row.get(column)).collect::<Result<Vec<Value>, _>>()?;
            insert.execute(params_from_iter(values))?;
        }
    }
    Ok(())
}
