//! Opens the files of earlier releases. The owner migrates a file, and readers see it through views.
//!
//! A migration is one transaction. After a kill or on a full disk the file is still the old one. It reads and writes no
//! batch, so its time and its room do not grow with the backlog. A migrated file has the same list of tables as a new
//! one, and its tables begin at the same pages. `file::header` depends on that.

mod records;

use rusqlite::{Connection, TransactionBehavior, ffi};

use crate::spool::file::durable::checkpoint;
use crate::spool::tables::schema::{APPLICATION_ID, MAGIC, VERSION, corrupt};

/// A list of tables that a release has written. Version 1 has two of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Form {
    /// Version 1 of the release 079fea6.
    Early1,
    /// Version 1 of the release e86179f.
    Late1,
    /// Versions 2 and 3. Version 3 has the same tables, and a further kind of batch.
    Unpacked,
    /// [`VERSION`].
    Present,
}

/// The links of [`Form::Early1`]. The name of a link ends with its queue, unless that is the default queue.
const EARLY_LINKS: &str = "
    WITH named AS (SELECT link.id, link.name, queue.name AS queue FROM main.link, main.queue
                   WHERE substr(link.name, -length(queue.name) - 1) = ':' || queue.name)
    INSERT INTO temp.link (id, name, declared, queue)
    SELECT id, name, 1, coalesce(
        (SELECT queue FROM named WHERE named.id = link.id),
        (SELECT name FROM main.queue
         ORDER BY name IN (SELECT queue FROM named WHERE named.name NOT LIKE 'subscribers:%'), id DESC), '')
    FROM main.link";
/// The default queue may have changed. The newest batch of a link shows its queue for certain.
const EARLY_QUEUES: &str = "
    UPDATE temp.link SET queue = coalesce((
        SELECT queue.name FROM main.batch JOIN main.queue ON queue.id = batch.queue WHERE batch.id = (
            SELECT batch FROM main.delivery WHERE delivery.link = link.id ORDER BY state DESC, batch DESC)), queue)";
/// The owner of [`Form::Early1`] is the last origin of which the file took no batch from another node.
const EARLY_OWNER: &str = "
    UPDATE temp.owner SET node = coalesce((
        SELECT origin FROM main.identity WHERE origin NOT IN (
            SELECT origin FROM main.identity WHERE id IN (SELECT identity FROM main.seen)) ORDER BY id DESC), '')";
const EARLY_DELIVERIES: &str =
    "CREATE TEMP VIEW delivery AS SELECT *, NULL AS confirmed_ms FROM main.delivery";
/// The batches of all earlier forms.
const UNPACKED_BATCHES: &str = "
    CREATE TEMP VIEW batch AS
        SELECT id, queue, identity, seq, lines, raw_bytes, stored_bytes, encoding, checksum, accepted_first_ms,
               accepted_last_ms, timestamp_min, timestamp_max, hops, part_of, NULL AS block, NULL AS inline FROM main.batch";

impl Form {
    /// The form of `db`. A file of no known form is damaged. SQLite does not notice if damage has renamed a column.
    fn of(db: &Connection) -> Result<Self, rusqlite::Error> {
        let mut found = db.prepare("SELECT sql FROM main.sqlite_schema WHERE sql IS NOT NULL")?;
        let found = found.query_map([], |row| Ok(without_comments(row.get_ref(0)?.as_str()?)))?;
        let found: Vec<String> = found.collect::<Result<_, _>>()?;
        let fits = |form: &Self| form.tables().iter().all(|(_, sql)| found.contains(sql));
        let form = [Self::Present, Self::Unpacked, Self::Late1, Self::Early1].into_iter().find(fits);
        form.ok_or_else(|| corrupt("the list of tables is damaged"))
    }

    fn sql(self) -> String {
        without_comments(match self {
            Self::Early1 => include_str!("migration/079fea6.sql"),
            Self::Late1 => include_str!("migration/e86179f.sql"),
            Self::Unpacked => include_str!("migration/4ca7728.sql"),
            Self::Present => include_str!("schema.sql"),
        })
    }

    /// The name and the statement of each table.
    fn tables(self) -> Vec<(String, String)> {
        let table = |sql: &str| {
            let name = sql.strip_prefix("CREATE TABLE ")?.split(' ').next()?;
            Some((name.to_owned(), sql.to_owned()))
        };
        self.sql().split(';').map(str::trim).filter_map(table).collect()
    }
}

/// SQLite stores each statement as it was written. Without comments and indentation, the whole schema fits into the
/// first page of the file, which can be restored (see `file::header`).
fn without_comments(sql: &str) -> String {
    let lines = sql.lines().map(|line| line.split("--").next().unwrap_or_default());
    lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

/// Checks that `db` has the tables of this release or of an earlier one.
pub(crate) fn check_tables(db: &Connection) -> Result<(), rusqlite::Error> {
    Form::of(db).map(drop)
}

/// Brings a new or an old file to [`VERSION`].
pub(crate) fn migrate(db: &mut Connection) -> Result<(), rusqlite::Error> {
    let version: i32 = db.pragma_query_value(None, "user_version", |row| row.get(0))?;
    if version > VERSION {
        // `file::header` does not see a version that is only in the write-ahead log.
        let text = format!("the file has schema version {version}; install the newer release again");
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ERROR), Some(text)));
    }
    if version == 0 {
        // This can only be chosen before the first table.
        db.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    }
    db.pragma_update(None, "temp_store", "MEMORY")?;
    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if version == 0 {
        tx.execute_batch(&Form::Present.sql())?;
    }
    let form = Form::of(&tx)?;
    match form {
        Form::Early1 | Form::Late1 => upgrade_version_1(&tx, form)?,
        Form::Unpacked => define_tables(&tx)?,
        Form::Present => {}
    }
    tx.pragma_update(None, "application_id", APPLICATION_ID)?;
    tx.pragma_update(None, "user_version", VERSION)?;
    tx.commit()?;
    if form != Form::Present {
        // An earlier release leaves the file alone once the version is in the database itself. If the disk has no room
        // for that now, the next checkpoint writes it.
        drop(checkpoint(db, "TRUNCATE"));
        tracing::info!(
            from = version,
            to = VERSION,
            "the spool is migrated to a new version; earlier releases cannot open it"
        );
    }
    Ok(())
}

fn upgrade_version_1(tx: &Connection, form: Form) -> Result<(), rusqlite::Error> {
    let records = records::convert(tx, form)?;
    if form == Form::Early1 {
        make_early_tables(tx, &["link", "owner"])?;
        fill_early_tables(tx)?;
        // Other tables begin at the pages of these two in a new file.
        tx.execute_batch(
            "CREATE TEMP TABLE reject AS SELECT * FROM main.reject;
             DROP TABLE main.reject; DROP TABLE main.seen; DELETE FROM main.link",
        )?;
    } else {
        tx.execute("DELETE FROM seen", [])?;
    }
    define_tables(tx)?;
    if form == Form::Early1 {
        for table in ["link", "owner", "reject"] {
            tx.execute_batch(&format!(
                "INSERT INTO main.{table} SELECT * FROM temp.{table}; DROP TABLE temp.{table}"
            ))?;
        }
    }
    records::copy(&records, tx)
}

/// Gives each table its present statement, and creates the missing tables. A table with rows only gains or loses last
/// columns that are NULL, so no row changes. "Making Other Kinds Of Table Schema Changes" in SQLite's manual has the steps.
fn define_tables(tx: &Connection) -> Result<(), rusqlite::Error> {
    let cookie: i32 = tx.pragma_query_value(None, "schema_version", |row| row.get(0))?;
    tx.pragma_update(None, "writable_schema", "ON")?;
    let mut missing = Vec::new();
    for (name, sql) in Form::Present.tables() {
        if tx.execute("UPDATE main.sqlite_schema SET sql = ?2 WHERE name = ?1", [&name, &sql])? == 0 {
            missing.push(sql);
        }
    }
    tx.pragma_update(None, "schema_version", cookie.wrapping_add(1))?;
    tx.pragma_update(None, "writable_schema", "RESET")?;
    missing.iter().try_for_each(|sql| tx.execute_batch(sql))
}

/// Lets `db` read an old file like one of this release, except for its records of numbers. Temporary tables and views
/// hide those of the file, which does not change.
pub(crate) fn read_as_present(db: &Connection) -> Result<(), rusqlite::Error> {
    db.pragma_update(None, "temp_store", "MEMORY")?;
    let form = Form::of(db)?;
    if form != Form::Present {
        db.execute_batch(UNPACKED_BATCHES)?;
    }
    match form {
        Form::Present | Form::Unpacked => Ok(()),
        Form::Late1 => db.execute_batch(
            "CREATE TEMP VIEW link AS
             SELECT id, name, queue, confirmed_ms, declared, NULL AS patterns, NULL AS hold_ms, NULL AS inherited
             FROM main.link",
        ),
        Form::Early1 => {
            db.execute_batch(EARLY_DELIVERIES)?;
            make_early_tables(db, &["link", "owner", "loss", "outage", "lost", "salvage"])?;
            fill_early_tables(db)
        }
    }
}

/// Creates these tables of the present form as temporary ones.
fn make_early_tables(db: &Connection, names: &[&str]) -> Result<(), rusqlite::Error> {
    let mut tables = Form::Present.tables().into_iter().filter(|(name, _)| names.contains(&name.as_str()));
    tables.try_for_each(|(_, sql)| db.execute_batch(&sql.replacen("TABLE", "TEMP TABLE", 1)))
}

/// Fills the temporary tables `link` and `owner`. A salvage needs the first steps most, so these read the fewest pages.
fn fill_early_tables(db: &Connection) -> Result<(), rusqlite::Error> {
    db.execute("INSERT INTO temp.owner VALUES (?1, '', 0)", [MAGIC])?;
    [EARLY_LINKS, EARLY_QUEUES, EARLY_OWNER].into_iter().try_for_each(|sql| db.execute_batch(sql))
}

/// Copies the records of numbers from the damaged file `from`, if it is of version 1. Returns whether they could
/// be read, or `None` for any other file.
pub(crate) fn copy_old_records(
    from: &Connection,
    into: &Connection,
) -> Result<Option<bool>, rusqlite::Error> {
    let Ok(form @ (Form::Early1 | Form::Late1)) = Form::of(from) else { return Ok(None) };
    let Ok(records) = records::convert(from, form) else { return Ok(Some(false)) };
    records::copy(&records, into).map(|()| Some(true))
}
