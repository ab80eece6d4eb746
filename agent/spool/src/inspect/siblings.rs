//! Finds existing spools of the same node next to a new spool directory. After a typo in `spool.dir`, one of them may
//! contain a backlog.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{ReadOnlySpool, file};

/// Maximum number of directories to examine. A host's spools share a parent directory that contains little else.
const MAX_SCANNED_DIRS: usize = 1000;

/// A spool of the same node.
#[derive(Debug, PartialEq, Eq)]
struct SiblingSpool {
    dir: PathBuf,
    /// Number of queued lines.
    backlog: i64,
}

/// Warns about each spool of `node` in a sibling directory of `dir`, if `dir` contains no spool yet.
pub fn warn_about_sibling_spools(dir: &Path, node: &str) {
    if file::database_path(dir).exists() {
        return;
    }

    for sibling in find_sibling_spools(dir, node) {
        tracing::warn!(
            dir = %dir.display(), other = %sibling.dir.display(), backlog = sibling.backlog,
            "this spool is new, but the agent `{node}` already has one in a sibling directory; to use that spool, correct `spool.dir` \
             and restart"
        );
    }
}

fn find_sibling_spools(dir: &Path, node: &str) -> Vec<SiblingSpool> {
    // Directories that cannot be read are skipped, because this is only a warning.
    let Ok(dir) = dir.canonicalize().or_else(|_| std::path::absolute(dir)) else {
        return Vec::new();
    };
    let Some(parent) = dir.parent() else { return Vec::new() };
    let Ok(entries) = fs::read_dir(parent) else {
        return Vec::new();
    };

    entries
        .take(MAX_SCANNED_DIRS)
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| *path != dir)
        .filter_map(|path| read_sibling_spool(path, node))
        .collect()
}

fn read_sibling_spool(dir: PathBuf, node: &str) -> Option<SiblingSpool> {
    let spool = ReadOnlySpool::open(&dir).ok()?;
    if spool.owner().ok()? != node {
        return None;
    }

    let backlog = spool.link_reports().ok()?.iter().map(|link| link.backlog.lines).sum();
    Some(SiblingSpool { dir, backlog })
}
