//! Files with the schemas of earlier releases.

use std::fs;
use std::os::unix::fs::FileExt;

use forwarder::crc::crc32c;
use tempfile::TempDir;

use super::*;
use crate::tables::migration::migrate;

const EARLY: &str = include_str!("../tables/migration/079fea6.sql");
const LATE: &str = include_str!("../tables/migration/e86179f.sql");
const VERSION_2: &str = include_str!("../tables/migration/4ca7728.sql");
const LINE: &[u8] = b"a 1 1\n";

/// For each earlier schema, a function that creates a file with the given number of batches.
const OLD_FILES: [fn(i64) -> TempDir; 4] = [
    |batches| old_file(EARLY, batches),
    |batches| old_file(LATE, batches),
    |batches| uncompacted_file(2, batches),
    |batches| uncompacted_file(3, batches),
];

/// An old file with a backlog of `batches`, a set-aside batch and a dead letter. It has accepted batch 1 from `web`.
fn old_file(schema_sql: &str, batches: i64) -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let id = schema::APPLICATION_ID;
    let checksum = crc32c(LINE);
    let epoch = Epoch([7; 16]);
    let tables = schema_sql.lines().skip(1).map(str::trim).collect::<Vec<_>>().join(" ");

    let db = connect(&dir);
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

    if schema_sql == EARLY {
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
        add_late_row(&db, "web", epoch, 1_000_000);
    }
    dir
}

/// Adds sequence number 1 to a record in the [`LATE`] schema.
fn add_late_row(db: &Connection, record: &str, epoch: Epoch, update_counter: u32) {
    let bits = [&[1][..], &[0; 511]].concat();
    let checksum = crc32c(&[&1_u64.to_le_bytes()[..], &1_u64.to_le_bytes(), &bits].concat());
    db.execute(
        "INSERT INTO seen VALUES (?1, ?2, 1, 1, ?3, ?4, ?5)",
        params![record, epoch.0, bits, checksum, update_counter],
    )
    .unwrap();
}

fn connect(dir: &TempDir) -> Connection {
    Connection::open(dir.path().join("spool.db")).unwrap()
}

fn texts(db: &Connection, sql: &str) -> Vec<String> {
    db.prepare(sql).unwrap().query_map([], |row| row.get(0)).unwrap().map(Result::unwrap).collect()
}

fn damage(dir: &TempDir, offset: u64) {
    let file = fs::File::options().write(true).open(dir.path().join("spool.db")).unwrap();
    file.write_all_at(&[0xa5; 3000], offset).unwrap();
}

/// Delivers the backlog. Returns its lines.
fn drain(spool: &mut Spool) -> usize {
    let mut lines = Vec::new();
    for lease in spool.lease(LINK, Lane::Backlog, 1 << 30).unwrap() {
        lease.batch.append_lines(&mut lines).unwrap();
        finish_lease(spool, LINK, lease.first, &Verdict::Delivered);
    }
    lines.chunks(LINE.len()).filter(|line| *line == LINE).count()
}

fn knows_the_batch_of_web(spool: &mut Spool) -> bool {
    let duplicate = peer_batches::peer_batch("web", true);
    spool.transact(|transaction| transaction.take(&duplicate)).unwrap() == InsertOutcome::Duplicate
}

fn check_opens_whole(dir: &TempDir, batches: usize) -> Spool {
    let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
    assert!(spool.records.salvages.is_empty());
    assert_eq!(texts(&spool.db, "PRAGMA integrity_check"), ["ok"]);

    assert!(knows_the_batch_of_web(&mut spool));
    assert_eq!(drain(&mut spool), batches);

    let report = spool.report().unwrap();
    assert_eq!((report.rejects, report.links[1].aside.lines), (1, 1));
    assert_eq!(Inspection::open_own(dir.path()).unwrap().verify().unwrap(), [""; 0]);
    spool
}

#[test]
fn an_old_file_opens_whole_and_has_the_tables_of_a_new_one() {
    let tables = |db: &Connection| texts(db, "SELECT concat(name, rootpage, sql) FROM sqlite_schema");
    let new_dir = tempfile::tempdir().unwrap();
    let new_spool = Spool::open(config(new_dir.path()), Wall(0)).unwrap();

    for create_file in OLD_FILES {
        for batches in [1_u16, 3000] {
            let dir = create_file(batches.into());
            let spool = check_opens_whole(&dir, batches.into());
            assert_eq!(tables(&spool.db), tables(&new_spool.db));

            // The low byte of `user_version` in the SQLite header.
            let version = fs::read(dir.path().join("spool.db")).unwrap()[63];
            assert_eq!(version, 5, "an earlier release sees the version");

            spool.db.execute_batch("VACUUM").unwrap();
            assert_eq!(tables(&spool.db), tables(&new_spool.db));
        }
    }
}

/// A file of version 2 or 3 with the content of [`old_file`].
fn uncompacted_file(version: i32, batches: i64) -> TempDir {
    let migrated_dir = old_file(LATE, batches);
    migrate(&mut connect(&migrated_dir)).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let tables = VERSION_2.lines().skip(1).flat_map(str::split_whitespace).collect::<Vec<_>>().join(" ");
    let db = connect(&dir);
    let id = schema::APPLICATION_ID;
    db.execute_batch(&format!(
        "PRAGMA auto_vacuum = INCREMENTAL; PRAGMA journal_mode = WAL;
         PRAGMA user_version = {version}; PRAGMA application_id = {id}; {tables}
         DELETE FROM owner; ATTACH '{}/spool.db' AS present",
        migrated_dir.path().display()
    ))
    .unwrap();

    for table in texts(&db, "SELECT name FROM main.sqlite_schema WHERE type = 'table'") {
        let columns =
            texts(&db, &format!("SELECT name FROM pragma_table_info('{table}', 'main')")).join(", ");
        db.execute(&format!("INSERT INTO main.{table} SELECT {columns} FROM present.{table}"), []).unwrap();
    }
    dir
}

#[test]
fn the_backlog_of_each_version_is_compacted() {
    for dir in OLD_FILES.map(|create_file| create_file(3000)) {
        Spool::open(config(dir.path()), Wall(0)).unwrap().compact_all();
        assert_eq!(texts(&connect(&dir), "SELECT concat(id) FROM body"), ["1"], "only the set-aside batch");
        check_opens_whole(&dir, 3000);
    }
}

#[test]
fn commands_read_an_old_file_and_leave_it_alone() {
    for create_file in OLD_FILES {
        let dir = create_file(5);
        let before = fs::read(dir.path().join("spool.db")).unwrap();

        let reader = Inspection::open(dir.path()).unwrap();
        assert_eq!(reader.links().unwrap()[1].backlog.lines, 5);
        assert_eq!(reader.verify().unwrap(), [""; 0]);
        assert!(reader.held().unwrap().is_empty());
        assert!(reader.losses().unwrap().is_empty());
        assert!(reader.outages().unwrap().is_empty());

        let config = reader.config().unwrap();
        assert_eq!(
            [&*config.node, config.queue_of(LINK), config.queue_of(LinkIndex(1))],
            ["us-east", "/queue/billing", "/queue/graphite"]
        );

        let mut lines = Vec::new();
        let filter = BatchFilter { waiting: true, ..BatchFilter::default() };
        reader
            .batches(&filter, |batch| std::io::Write::write_all(&mut lines, &batch.lines.unwrap()))
            .unwrap();
        assert_eq!(lines, LINE.repeat(5));

        let discard = super::change::all_of("eu", ChangeAction::Discard);
        assert_eq!(reader.dry_run(discard).unwrap()[0].lines, 6);

        drop(reader);
        assert!(before == fs::read(dir.path().join("spool.db")).unwrap());
    }
}

#[test]
fn a_migration_without_space_changes_nothing() {
    for create_file in OLD_FILES {
        let dir = create_file(5);
        let before = fs::read(dir.path().join("spool.db")).unwrap();

        let mut db = connect(&dir);
        db.pragma_update(None, "max_page_count", 1).unwrap();
        assert!(sqlite::is_disk_full(&migrate(&mut db).unwrap_err()));
        drop(db);

        assert!(before == fs::read(dir.path().join("spool.db")).unwrap());
        check_opens_whole(&dir, 5);
    }
}

/// Migrates the file and returns its WAL. An open reader prevents the checkpoint.
fn log_of_migration(dir: &TempDir) -> Vec<u8> {
    let reader = connect(dir);
    let mut db = connect(dir);
    reader.execute_batch("BEGIN").unwrap();
    texts(&reader, "SELECT name FROM queue");

    db.busy_timeout(std::time::Duration::ZERO).unwrap();
    migrate(&mut db).unwrap();
    fs::read(dir.path().join("spool.db-wal")).unwrap()
}

#[test]
fn a_migration_survives_a_kill_after_any_page() {
    for create_file in OLD_FILES {
        let dir = create_file(5);
        let file = fs::read(dir.path().join("spool.db")).unwrap();
        let wal = log_of_migration(&dir);
        assert!(wal.len() > 3 * 4096);

        for wal_bytes in (0..wal.len()).step_by(4096).chain([wal.len()]) {
            let copy = tempfile::tempdir().unwrap();
            fs::write(copy.path().join("spool.db"), &file).unwrap();
            fs::write(copy.path().join("spool.db-wal"), &wal[..wal_bytes]).unwrap();
            check_opens_whole(&copy, 5);
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_migration_does_not_write_the_backlog() {
    for create_file in OLD_FILES {
        let pages = log_of_migration(&create_file(200_000)).len() / 4096;
        assert!(pages < 50, "{pages}");
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_migration_frees_a_file_that_is_full_of_records() {
    let dir = old_file(LATE, 5);
    let db = connect(&dir);
    db.execute_batch("BEGIN").unwrap();
    for start in 0..30_000 {
        add_late_row(&db, &format!("edge-{}", start % 60), Epoch(u128::from(start).to_le_bytes()), start);
    }
    db.execute_batch("COMMIT").unwrap();
    drop(db);

    let bytes = check_opens_whole(&dir, 5).usage().unwrap().pages_bytes;
    assert!(bytes < 1 << 20, "{bytes}");
}

#[test]
fn a_corrupt_old_file_is_salvaged() {
    for create_file in OLD_FILES {
        for table in ["seen", "tally", "delivery", "reject", "link", "identity"] {
            let dir = create_file(20);
            let sql = "SELECT rootpage FROM sqlite_schema WHERE name = ?1";
            let page: u64 = connect(&dir).query_row(sql, [table], |row| row.get(0)).unwrap();
            let version = stored_version(dir.path()).unwrap();
            damage(&dir, (page - 1) * 4096);

            let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
            // From version 2 onward, startup does not read every table.
            if version > 1 && spool.records.salvages.is_empty() {
                begin_to_replace(&mut spool);
            }
            assert_eq!(spool.records.salvages.len(), 1, "{table}");
            finish_salvage(&mut spool);

            assert!(drain(&mut spool) >= 20, "{table}");
            if table != "reject" {
                assert_eq!(spool.report().unwrap().rejects, 1, "{table}");
            }
            if !["seen", "identity"].contains(&table) {
                assert!(knows_the_batch_of_web(&mut spool), "{table}");
            }
        }
    }
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_corrupt_schema_loses_no_batch_before_or_after_the_migration() {
    for create_file in OLD_FILES {
        for (is_migrated, batches) in [(false, 20_u16), (false, 400), (true, 20), (true, 400)] {
            let dir = create_file(batches.into());
            if is_migrated {
                migrate(&mut connect(&dir)).unwrap();
            }
            damage(&dir, 100);

            let mut spool = Spool::open(config(dir.path()), Wall(0)).unwrap();
            finish_salvage(&mut spool);
            assert!(drain(&mut spool) >= batches.into());
        }
    }
}
