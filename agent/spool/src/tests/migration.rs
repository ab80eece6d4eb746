//! Files with the schemas of earlier releases.

use std::fs;
use std::os::unix::fs::FileExt;

use forwarder::crc::crc32c;
use tempfile::TempDir;

use super::*;
use crate::tables::migration::migrate;

const EARLY_V1_SCHEMA: &str = include_str!("../tables/migration/079fea6.sql");
const LATE_V1_SCHEMA: &str = include_str!("../tables/migration/e86179f.sql");
const V2_SCHEMA: &str = include_str!("../tables/migration/4ca7728.sql");
const LINE: &[u8] = b"a 1 1\n";

/// For each earlier schema, a function that creates a file with the given number of batches.
const OLD_FILE_BUILDERS: [fn(i64) -> TempDir; 4] = [
    |batches| create_v1_file(EARLY_V1_SCHEMA, batches),
    |batches| create_v1_file(LATE_V1_SCHEMA, batches),
    |batches| create_v2_or_v3_file(2, batches),
    |batches| create_v2_or_v3_file(3, batches),
];

/// An old file with a backlog of `batches`, a set-aside batch and a dead letter. It has accepted batch 1 from `web`.
fn create_v1_file(schema_sql: &str, batches: i64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let id = schema::APPLICATION_ID;
    let checksum = crc32c(LINE);
    let epoch = Epoch([7; 16]);
    let tables = schema_sql
        .lines()
        .skip(1)
        .map(str::trim)
        .collect::<Vec<_>>()
        .join(" ");

    let db = open_database(&dir);
    db.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL; BEGIN;
         PRAGMA user_version = 1; PRAGMA application_id = {id}; {tables}
         INSERT INTO queue VALUES (1, '/queue/graphite'), (2, '/queue/billing');
         INSERT INTO identity VALUES (1, 'us-east', randomblob(16)), (2, 'web', x'{epoch}');
         WITH ids(id) AS (SELECT 1 UNION ALL SELECT id + 1 FROM ids WHERE id <= {batches})
             INSERT INTO body SELECT id, CAST('a 1 1\n' AS BLOB) FROM ids;
         INSERT INTO batch (id, queue, identity, seq, lines, raw_bytes, stored_bytes, encoding, checksum,
                            accepted_first_ms, accepted_last_ms, timestamp_min, timestamp_max)
             SELECT id, 1, 1, id, 1, 6, 6, 0, {checksum}, 5, 5, 1, 1 FROM body;
         INSERT INTO delivery (link, state, batch, reason) SELECT 2, id = 1, id, iif(id = 1, 'no', NULL) FROM body;
         INSERT INTO tally SELECT 2, 'us-east', column1, column2, column2, 6 * column2
             FROM (VALUES ('accepted', {batches} + 1), ('backlog', {batches}), ('aside', 1));
         INSERT INTO reject VALUES (1, 5, 'tcp', 'somebody', 'no_value', x'78'); COMMIT"
    ))
    .unwrap();

    if schema_sql == EARLY_V1_SCHEMA {
        db.execute_batch(
            "INSERT INTO link VALUES (1, 'eu:/queue/billing'), (2, 'eu'); INSERT INTO seen VALUES (2, 1, 1)",
        )
        .unwrap();
    } else {
        db.execute_batch(
            "INSERT INTO link VALUES (1, 'eu:/queue/billing', '/queue/billing', NULL, 1), (2, 'eu', '/queue/graphite', 5, 1);
             UPDATE owner SET node = 'us-east'",
        )
        .unwrap();
        insert_late_v1_seq_record(&db, "web", epoch, 1_000_000);
    }
    dir
}

/// Adds sequence number 1 to a record in the [`LATE_V1_SCHEMA`] schema.
fn insert_late_v1_seq_record(db: &Connection, record: &str, epoch: Epoch, update_counter: u32) {
    let bits = [&[1][..], &[0; 511]].concat();
    let checksum = crc32c(&[&1_u64.to_le_bytes()[..], &1_u64.to_le_bytes(), &bits].concat());
    db.execute(
        "INSERT INTO seen VALUES (?1, ?2, 1, 1, ?3, ?4, ?5)",
        params![record, epoch.0, bits, checksum, update_counter],
    )
    .unwrap();
}

fn open_database(dir: &TempDir) -> Connection {
    Connection::open(dir.path().join("spool.db")).unwrap()
}

fn query_strings(db: &Connection, sql: &str) -> Vec<String> {
    db.prepare(sql)
        .unwrap()
        .query_map([], |row| row.get(0))
        .unwrap()
        .map(Result::unwrap)
        .collect()
}

fn corrupt_file_at(dir: &TempDir, offset: u64) {
    let file = fs::File::options()
        .write(true)
        .open(dir.path().join("spool.db"))
        .unwrap();
    file.write_all_at(&[0xa5; 3000], offset).unwrap();
}

/// Delivers the backlog. Returns its lines.
fn drain_backlog(spool: &mut Spool) -> usize {
    let mut lines = Vec::new();
    for lease in spool.lease(LINK, Lane::Backlog, 1 << 30).unwrap() {
        lease.batch.append_lines(&mut lines).unwrap();
        finish_lease(spool, LINK, lease.first, &DeliveryOutcome::Delivered);
    }
    lines.chunks(LINE.len()).filter(|line| *line == LINE).count()
}

fn deduplicates_peer_batch(spool: &mut Spool) -> bool {
    let duplicate = peer_batches::peer_batch("web", true);
    spool
        .transact(|transaction| transaction.append_peer_batch(&duplicate))
        .unwrap()
        == PeerBatchOutcome::Duplicate
}

fn assert_opens_intact(dir: &TempDir, batches: usize) -> Spool {
    let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
    assert!(spool.store.table_cache.salvages.is_empty());
    assert_eq!(query_strings(&spool.store.db, "PRAGMA integrity_check"), ["ok"]);

    assert!(deduplicates_peer_batch(&mut spool));
    assert_eq!(drain_backlog(&mut spool), batches);

    let report = spool.report().unwrap();
    assert_eq!((report.dead_letters, report.links[1].set_aside.lines), (1, 1));
    assert_eq!(
        ReadOnlySpool::open_in_owner_process(dir.path())
            .unwrap()
            .verify()
            .unwrap(),
        [""; 0]
    );
    spool
}

#[test]
fn an_old_file_opens_intact_and_has_the_current_schema() {
    let tables = |db: &Connection| query_strings(db, "SELECT concat(name, rootpage, sql) FROM sqlite_schema");
    let new_dir = tempfile::tempdir().unwrap();
    let new_spool = Spool::open(one_link_config(new_dir.path()), WallTime(0)).unwrap();

    for create_file in OLD_FILE_BUILDERS {
        for batches in [1_u16, 3000] {
            let dir = create_file(batches.into());
            let spool = assert_opens_intact(&dir, batches.into());
            assert_eq!(tables(&spool.store.db), tables(&new_spool.store.db));

            // The low byte of `user_version` in the SQLite header.
            let version = fs::read(dir.path().join("spool.db")).unwrap()[63];
            assert_eq!(version, 7, "an earlier release sees the version");

            spool.store.db.execute_batch("VACUUM").unwrap();
            assert_eq!(tables(&spool.store.db), tables(&new_spool.store.db));
        }
    }
}

/// A file of version 2 or 3 with the content of [`create_v1_file`].
fn create_v2_or_v3_file(version: i32, batches: i64) -> TempDir {
    let migrated_dir = create_v1_file(LATE_V1_SCHEMA, batches);
    migrate(&mut open_database(&migrated_dir)).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let tables = V2_SCHEMA
        .lines()
        .skip(1)
        .flat_map(str::split_whitespace)
        .collect::<Vec<_>>()
        .join(" ");
    let db = open_database(&dir);
    let id = schema::APPLICATION_ID;
    db.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL;
         PRAGMA user_version = {version}; PRAGMA application_id = {id}; {tables}
         DELETE FROM owner; ATTACH '{}/spool.db' AS present",
        migrated_dir.path().display()
    ))
    .unwrap();

    for table in query_strings(&db, "SELECT name FROM main.sqlite_schema WHERE type = 'table'") {
        let columns =
            query_strings(&db, &format!("SELECT name FROM pragma_table_info('{table}', 'main')")).join(", ");
        db.execute(&format!("INSERT INTO main.{table} SELECT {columns} FROM present.{table}"), [])
            .unwrap();
    }
    dir
}

#[test]
fn the_backlog_of_each_version_is_compacted() {
    for dir in OLD_FILE_BUILDERS.map(|create_file| create_file(3000)) {
        Spool::open(one_link_config(dir.path()), WallTime(0))
            .unwrap()
            .compact_all();
        assert_eq!(
            query_strings(&open_database(&dir), "SELECT concat(id) FROM body"),
            ["1"],
            "only the set-aside batch"
        );
        assert_opens_intact(&dir, 3000);
    }
}

#[test]
fn commands_read_an_old_file_and_leave_it_alone() {
    for create_file in OLD_FILE_BUILDERS {
        let dir = create_file(5);
        let before = fs::read(dir.path().join("spool.db")).unwrap();

        let reader = ReadOnlySpool::open(dir.path()).unwrap();
        assert_eq!(reader.link_reports().unwrap()[1].backlog.lines, 5);
        assert_eq!(reader.verify().unwrap(), [""; 0]);
        assert!(reader.held_confirmation_times().unwrap().is_empty());
        assert!(reader.losses().unwrap().is_empty());
        assert!(reader.outages().unwrap().is_empty());

        let config = reader.config().unwrap();
        assert_eq!(
            [&*config.node, config.queue_name(LINK), config.queue_name(LinkIndex(1))],
            ["us-east", "/queue/billing", "/queue/graphite"]
        );

        let mut lines = Vec::new();
        let filter = StoredBatchFilter { queued: true, ..StoredBatchFilter::default() };
        reader
            .visit_batches(&filter, |batch| std::io::Write::write_all(&mut lines, &batch.lines.unwrap()))
            .unwrap();
        assert_eq!(lines, LINE.repeat(5));

        let discard = super::change::command_for_link("eu", SpoolChangeAction::Discard);
        assert_eq!(reader.dry_run(discard).unwrap()[0].lines, 6);

        drop(reader);
        assert!(before == fs::read(dir.path().join("spool.db")).unwrap());
    }
}

#[test]
fn a_migration_without_space_changes_nothing() {
    for create_file in OLD_FILE_BUILDERS {
        let dir = create_file(5);
        let before = fs::read(dir.path().join("spool.db")).unwrap();

        let mut db = open_database(&dir);
        db.pragma_update(None, "max_page_count", 1).unwrap();
        assert!(sqlite::is_disk_full(&migrate(&mut db).unwrap_err()));
        drop(db);

        assert!(before == fs::read(dir.path().join("spool.db")).unwrap());
        assert_opens_intact(&dir, 5);
    }
}

/// Migrates the file and returns its WAL. An open reader prevents the checkpoint.
fn migrate_and_read_wal(dir: &TempDir) -> Vec<u8> {
    let reader = open_database(dir);
    let mut db = open_database(dir);
    reader.execute_batch("BEGIN").unwrap();
    query_strings(&reader, "SELECT name FROM queue");

    db.busy_timeout(std::time::Duration::ZERO).unwrap();
    migrate(&mut db).unwrap();
    fs::read(dir.path().join("spool.db-wal")).unwrap()
}

#[test]
fn a_migration_survives_a_kill_after_any_page() {
    for create_file in OLD_FILE_BUILDERS {
        let dir = create_file(5);
        let file = fs::read(dir.path().join("spool.db")).unwrap();
        let wal = migrate_and_read_wal(&dir);
        assert!(wal.len() > 3 * 4096);

        for wal_bytes in (0..wal.len()).step_by(4096).chain([wal.len()]) {
            let copy = tempfile::tempdir().unwrap();
            fs::write(copy.path().join("spool.db"), &file).unwrap();
            fs::write(copy.path().join("spool.db-wal"), &wal[..wal_bytes]).unwrap();
            assert_opens_intact(&copy, 5);
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_migration_does_not_write_the_backlog() {
    for create_file in OLD_FILE_BUILDERS {
        let pages = migrate_and_read_wal(&create_file(200_000)).len() / 4096;
        assert!(pages < 50, "{pages}");
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_migration_frees_a_file_that_is_full_of_records() {
    let dir = create_v1_file(LATE_V1_SCHEMA, 5);
    let db = open_database(&dir);
    db.execute_batch("BEGIN").unwrap();
    for start in 0..30_000 {
        insert_late_v1_seq_record(
            &db,
            &format!("edge-{}", start % 60),
            Epoch(u128::from(start).to_le_bytes()),
            start,
        );
    }
    db.execute_batch("COMMIT").unwrap();
    drop(db);

    let bytes = assert_opens_intact(&dir, 5).store.usage().unwrap().pages_bytes;
    assert!(bytes < 1 << 20, "{bytes}");
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_corrupt_old_file_is_salvaged() {
    for create_file in OLD_FILE_BUILDERS {
        for table in ["seen", "tally", "delivery", "reject", "link", "identity"] {
            let dir = create_file(20);
            let sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?1";
            let page: u64 = open_database(&dir).query_row(sql, [table], |row| row.get(0)).unwrap();
            let version: i32 = open_database(&dir)
                .pragma_query_value(None, "user_version", |row| row.get(0))
                .unwrap();
            corrupt_file_at(&dir, (page - 1) * 4096);

            let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
            // From version 2 onward, startup does not read every table.
            if version > 1 && spool.store.table_cache.salvages.is_empty() {
                begin_salvage(&mut spool);
            }
            assert_eq!(spool.store.table_cache.salvages.len(), 1, "{table}");
            finish_salvage(&mut spool);

            assert!(drain_backlog(&mut spool) >= 20, "{table}");
            if table != "reject" {
                assert_eq!(spool.report().unwrap().dead_letters, 1, "{table}");
            }
            if !["seen", "identity"].contains(&table) {
                assert!(deduplicates_peer_batch(&mut spool), "{table}");
            }
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_corrupt_schema_loses_no_batch_before_or_after_the_migration() {
    for create_file in OLD_FILE_BUILDERS {
        for (is_migrated, batches) in [(false, 20_u16), (false, 400), (true, 20), (true, 400)] {
            let dir = create_file(batches.into());
            if is_migrated {
                migrate(&mut open_database(&dir)).unwrap();
            }
            corrupt_file_at(&dir, 100);

            let mut spool = Spool::open(one_link_config(dir.path()), WallTime(0)).unwrap();
            finish_salvage(&mut spool);
            assert!(drain_backlog(&mut spool) >= batches.into());
        }
    }
}
