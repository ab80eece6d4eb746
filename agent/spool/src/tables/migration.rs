//! Opens the files of earlier releases. The owner migrates a file, and readers see it through views.
//!
//! A migration is one transaction, so a crash or a full disk leaves the old file intact. It reads no batch
//! bodies, and rewrites only the deliveries that had text markers. A migrated file has the same schema and root pages as
//! a new file, which `file::header` relies on.

mod format_4;
mod records;

use rusqlite::{Connection, TransactionBehavior, ffi};

use crate::sqlite::{checkpoint, corruption_error};
use crate::tables::schema::{APPLICATION_ID, MAGIC, VERSION};

/// A released schema. Version 1 has two variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SchemaVersion {
    /// Version 1 as written by release 079fea6.
    V1Early,
    /// Version 1 as written by release e86179f.
    V1Late,
    /// Versions 2 and 3. Version 3 has the same tables and one more kind of batch.
    V2Or3,
    /// Version 4.
    V4,
    /// Version 5, which lacks only the table `bucket`.
    V5,
    /// [`VERSION`], and version 6, which has the same tables.
    Current,
}

/// The links of [`SchemaVersion::V1Early`]. The name of a link ends with its queue, unless that is the default queue.
const EARLY_V1_LINKS_SQL: &str = "
    WITH named AS (SELECT link.id, link.name, queue.name AS queue FROM main.link, main.queue
                   WHERE substr(link.name, -length(queue.name) - 1) = ':' || queue.name)
    INSERT INTO temp.link (id, name, declared, queue)
    SELECT id, name, 1, coalesce(
        (SELECT queue FROM named WHERE named.id = link.id),
        (SELECT name FROM main.queue
         ORDER BY name IN (SELECT queue FROM named WHERE named.name NOT LIKE 'subscribers:%'), id DESC), '')
    FROM main.link";
/// Corrects each link's queue from its newest batch, because the default queue may have changed.
const EARLY_V1_QUEUES_SQL: &str = "
    UPDATE temp.link SET queue = coalesce((
        SELECT queue.name FROM main.batch JOIN main.queue ON queue.id = batch.queue WHERE batch.id = (
            SELECT batch FROM main.delivery WHERE delivery.link = link.id ORDER BY state DESC, batch DESC)), queue)";
/// The owner of a [`SchemaVersion::V1Early`] file is the last origin with no batches received from other nodes.
const EARLY_V1_OWNER_SQL: &str = "
    UPDATE temp.owner SET node = coalesce((
        SELECT origin FROM main.identity WHERE origin NOT IN (
            SELECT origin FROM main.identity WHERE id IN (SELECT identity FROM main.seen)) ORDER BY id DESC), '')";
/// The batches before version 4.
const PRE_V4_BATCH_VIEW_SQL: &str = "
    CREATE TEMP VIEW batch AS
        SELECT id, queue, identity, seq, lines, raw_bytes, stored_bytes, encoding, checksum, accepted_first_ms,
               accepted_last_ms, timestamp_min, timestamp_max, hops, part_of, NULL AS block, NULL AS inline FROM main.batch";

impl SchemaVersion {
    /// Identifies the schema of `db`. An unknown schema means corruption: SQLite does not notice a corrupted column
    /// name.
    fn detect(db: &Connection) -> Result<Self, rusqlite::Error> {
        let stored_definitions: Vec<String> = db
            .prepare("SELECT sql FROM main.sqlite_schema WHERE sql IS NOT NULL")?
            .query_map([], |row| Ok(minify_sql(row.get_ref(0)?.as_str()?)))?
            .collect::<Result<_, _>>()?;

        for schema in [Self::Current, Self::V5, Self::V4, Self::V2Or3, Self::V1Late, Self::V1Early] {
            if schema
                .table_definitions()
                .iter()
                .all(|table| stored_definitions.contains(&minify_sql(&table.sql)))
            {
                return Ok(schema);
            }
        }
        Err(corruption_error("the schema is corrupt"))
    }

    /// The statements, as the releases with this schema store them.
    fn sql(self) -> String {
        match self {
            Self::V1Early => strip_sql_comments(include_str!("migration/079fea6.sql")),
            Self::V1Late => strip_sql_comments(include_str!("migration/e86179f.sql")),
            Self::V2Or3 => strip_sql_comments(include_str!("migration/4ca7728.sql")),
            Self::V4 => strip_sql_comments(include_str!("migration/0e37ac4c.sql")),
            Self::V5 => {
                let mut sql = Self::Current.sql();
                sql.truncate(sql.find("CREATE TABLE bucket").unwrap_or(sql.len()));
                sql
            }
            Self::Current => minify_sql(include_str!("schema.sql")),
        }
    }

    /// The name and the statement of each table.
    fn table_definitions(self) -> Vec<CreateTableStatement> {
        self.sql()
            .split(';')
            .map(str::trim)
            .filter_map(CreateTableStatement::parse)
            .collect()
    }
}

/// A `CREATE TABLE` statement.
struct CreateTableStatement {
    name: String,
    sql: String,
}

impl CreateTableStatement {
    /// Returns `None` for any other statement.
    fn parse(sql: &str) -> Option<Self> {
        let name = sql.strip_prefix("CREATE TABLE ")?.split([' ', '(']).next()?;
        Some(Self { name: name.to_owned(), sql: sql.to_owned() })
    }
}

/// SQLite stores each statement as it was written. In this form, the whole schema fits into the first page of the file,
/// which can be restored (see `file::header`).
fn minify_sql(sql: &str) -> String {
    const REPLACEMENTS: [(&str, &str); 7] = [
        (", ", ","),
        (" (", "("),
        ("( ", "("),
        (" )", ")"),
        (") ", ")"),
        ("INTEGER", "INT"),
        // Only the long name makes a column the row id.
        ("INT PRIMARY KEY", "INTEGER PRIMARY KEY"),
    ];

    let mut sql = strip_sql_comments(sql);
    for (long, short) in REPLACEMENTS {
        sql = sql.replace(long, short);
    }
    sql
}

fn strip_sql_comments(sql: &str) -> String {
    let lines = sql.lines().map(|line| line.split("--").next().unwrap_or_default());
    lines.flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ")
}

/// Checks that `db` has the tables of this release or of an earlier one.
pub(crate) fn verify_schema(db: &Connection) -> Result<(), rusqlite::Error> {
    SchemaVersion::detect(db)?;
    Ok(())
}

/// Brings a new or an old file to [`VERSION`].
pub(crate) fn migrate(db: &mut Connection) -> Result<(), rusqlite::Error> {
    let version: i32 = db.pragma_query_value(None, "user_version", |row| row.get(0))?;
    if version > VERSION {
        // `file::header` does not see a version that is only in the write-ahead log.
        let message = format!("the file has schema version {version}; reinstall the newer release");
        return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_ERROR), Some(message)));
    }

    let is_new_file = version == 0;
    if is_new_file {
        // This must be set before the first table is created.
        db.pragma_update(None, "auto_vacuum", "INCREMENTAL")?;
    }
    db.pragma_update(None, "temp_store", "MEMORY")?;

    let tx = db.transaction_with_behavior(TransactionBehavior::Immediate)?;
    if is_new_file {
        tx.execute_batch(&SchemaVersion::Current.sql())?;
    }

    let schema = SchemaVersion::detect(&tx)?;
    match schema {
        SchemaVersion::V1Early | SchemaVersion::V1Late => upgrade_version_1(&tx, schema)?,
        SchemaVersion::V2Or3 | SchemaVersion::V4 | SchemaVersion::V5 => apply_table_definitions(&tx)?,
        SchemaVersion::Current => {}
    }
    if !matches!(schema, SchemaVersion::V5 | SchemaVersion::Current) {
        format_4::convert_markers_to_columns(&tx)?;
    }

    tx.pragma_update(None, "application_id", APPLICATION_ID)?;
    tx.pragma_update(None, "user_version", VERSION)?;
    tx.commit()?;

    if !is_new_file && version < VERSION {
        // An earlier release leaves the file alone only once the version is in the main database file. If the disk is
        // too full now, the next checkpoint writes it.
        drop(checkpoint(db, "TRUNCATE"));
        tracing::info!(
            from = version,
            to = VERSION,
            "the spool was migrated to a new schema version, which earlier releases cannot open"
        );
    }
    Ok(())
}

fn upgrade_version_1(tx: &Connection, schema: SchemaVersion) -> Result<(), rusqlite::Error> {
    let records = records::convert_v1_records(tx, schema)?;

    if schema == SchemaVersion::V1Early {
        create_temp_tables(tx, &["link", "owner"])?;
        fill_temp_tables_from_early_v1(tx)?;
        // In a new file, the root pages of these two tables belong to other tables.
        tx.execute_batch(
            "CREATE TEMP TABLE reject AS SELECT * FROM main.reject;
             DROP TABLE main.reject; DROP TABLE main.seen; DELETE FROM main.link",
        )?;
    } else {
        tx.execute("DELETE FROM seen", [])?;
    }

    apply_table_definitions(tx)?;

    if schema == SchemaVersion::V1Early {
        for table in ["link", "owner", "reject"] {
            tx.execute_batch(&format!(
                "INSERT INTO main.{table} SELECT * FROM temp.{table}; DROP TABLE temp.{table}"
            ))?;
        }
    }
    records::copy_converted_records(&records, tx)
}

/// Updates each table definition and creates the missing tables. A non-empty table only gains trailing NULL
/// columns, so no row changes. See "Making Other Kinds Of Table Schema Changes" in SQLite's manual.
fn apply_table_definitions(tx: &Connection) -> Result<(), rusqlite::Error> {
    let cookie: i32 = tx.pragma_query_value(None, "schema_version", |row| row.get(0))?;
    tx.pragma_update(None, "writable_schema", "ON")?;

    let mut missing_tables = Vec::new();
    for CreateTableStatement { name, sql } in SchemaVersion::Current.table_definitions() {
        let updated_rows =
            tx.execute("UPDATE main.sqlite_schema SET sql = ?2 WHERE name = ?1", [&name, &sql])?;
        if updated_rows == 0 {
            missing_tables.push(sql);
        }
    }

    tx.pragma_update(None, "schema_version", cookie.wrapping_add(1))?;
    tx.pragma_update(None, "writable_schema", "RESET")?;

    for sql in &missing_tables {
        tx.execute_batch(sql)?;
    }
    Ok(())
}

/// Lets `db` read an old file with the current schema, except for its sequence number records. Temporary tables and
/// views shadow the stored tables, so the file does not change.
pub(crate) fn create_compatibility_views(db: &Connection) -> Result<(), rusqlite::Error> {
    db.pragma_update(None, "temp_store", "MEMORY")?;
    let schema = SchemaVersion::detect(db)?;
    if schema == SchemaVersion::Current {
        return Ok(());
    }

    create_temp_tables(db, &["bucket"])?;
    if schema == SchemaVersion::V5 {
        return Ok(());
    }

    if schema != SchemaVersion::V4 {
        db.execute_batch(PRE_V4_BATCH_VIEW_SQL)?;
    }
    create_temp_tables(db, &["evicted"])?;
    format_4::create_views(db, schema)?;

    if schema == SchemaVersion::V1Early {
        create_temp_tables(db, &["link", "owner", "loss", "outage", "lost", "salvage"])?;
        fill_temp_tables_from_early_v1(db)?;
    }
    Ok(())
}

/// Creates temporary versions of the named tables with the current schema.
fn create_temp_tables(db: &Connection, names: &[&str]) -> Result<(), rusqlite::Error> {
    for table in SchemaVersion::Current.table_definitions() {
        if names.contains(&table.name.as_str()) {
            db.execute_batch(&table.sql.replacen("TABLE", "TEMP TABLE", 1))?;
        }
    }
    Ok(())
}

/// Fills the temporary `link` and `owner` tables. The first steps matter most to a salvage, so they read the fewest
/// pages.
fn fill_temp_tables_from_early_v1(db: &Connection) -> Result<(), rusqlite::Error> {
    db.execute("INSERT INTO temp.owner VALUES (?1, '', 0)", [MAGIC])?;
    db.execute_batch(EARLY_V1_LINKS_SQL)?;
    db.execute_batch(EARLY_V1_QUEUES_SQL)?;
    db.execute_batch(EARLY_V1_OWNER_SQL)
}

/// Copies the sequence number records from a corrupt version 1 file. Returns whether they were readable, or
/// `None` for any other version.
pub(crate) fn copy_v1_seq_records(
    corrupt_db: &Connection,
    tx: &Connection,
) -> Result<Option<bool>, rusqlite::Error> {
    let Ok(schema @ (SchemaVersion::V1Early | SchemaVersion::V1Late)) = SchemaVersion::detect(corrupt_db)
    else {
        return Ok(None);
    };
    let Ok(records) = records::convert_v1_records(corrupt_db, schema) else {
        return Ok(Some(false));
    };

    records::copy_converted_records(&records, tx)?;
    Ok(Some(true))
}
