//! A new spool next to an existing spool of the same node.

use super::faults::append_text;
use super::*;

/// Returns the log lines of the agent `node` before it opens a spool in `dir`.
fn capture_sibling_warnings(dir: &Path, node: &str) -> String {
    let ((), log) = capture_log(|| warn_about_sibling_spools(dir, node));
    log
}

#[test]
fn a_typo_in_the_directory_is_noticed() {
    let parent = tempfile::tempdir().unwrap();
    let dir = |name: &str| parent.path().join(name);
    let mut spool = Spool::open(one_link_config(&dir("us-east")), WallTime(0)).unwrap();
    append_text(&mut spool, "a 1 1\n");

    // The warning appears although the other spool is still open.
    for name in ["us-eats", "us_east"] {
        let log = capture_sibling_warnings(&dir(name), "us-east");
        let sibling_fields = format!("other={} backlog=1", dir("us-east").display());
        assert!(log.contains("WARN") && log.contains(&sibling_fields) && log.contains("spool.dir"), "{log}");
    }

    drop(spool);
    assert_eq!(
        capture_sibling_warnings(&dir("us-east"), "us-east"),
        "",
        "an existing directory causes no warning"
    );
    assert_eq!(capture_sibling_warnings(&dir("eu"), "eu"), "", "a spool of another node causes no warning");
}
