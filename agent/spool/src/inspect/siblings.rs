//! Finds existing spools of the same node next to a new spool directory. After a typo in `spool.dir`, one of them may
//! contain a backlog.

use std::fs;
use std::path::{Path, PathBuf};

use crate::{Inspection, file};

/// Maximum number of directories to examine. A host's spools share a parent directory that contains little else.
const LOOKED_AT_MAX: usize = 1000;

/// A spool of the same node.
#[derive(Debug, PartialEq, Eq)]
struct Sibling {
    dir: PathBuf,
    /// Number of queued lines.
    backlog: i64,
}

/// Warns about each spool of `node` in a sibling directory of `dir`, if `dir` contains no spool yet.
pub fn warn_of_siblings(dir: &Path, node: &str) {
    if file::database(dir).exists() {
        return;
    }

    for sibling in siblings(dir, node) {
        tracing::warn!(
            dir = %dir.display(), other = %sibling.dir.display(), backlog = sibling.backlog,
            "this spool is new, but the agent `{node}` already has one in a sibling directory; to use that spool, correct `spool.dir` \
             and restart"
        );
    }
}

fn siblings(dir: &Path, node: &str) -> Vec<Sibling> {
    // Directories that cannot be read are skipped, because this is only a warning.
    let Ok(dir) = dir.canonicalize().or_else(|_| std::path::absolute(dir)) else { return Vec::new() };
    let Some(parent) = dir.parent() else { return Vec::new() };
    let Ok(entries) = fs::read_dir(parent) else { return Vec::new() };

    entries
        .take(LOOKED_AT_MAX)
        .filter_map(Result::ok)
        .map(|entry| entry.path())
        .filter(|path| *path != dir)
        .filter_map(|path| sibling(path, node))
        .collect()
}

fn sibling(dir: PathBuf, node: &str) -> Option<Sibling> {
    let spool = Inspection::open(&dir).ok()?;
    if spool.owner().ok()? != node {
        return None;
    }

    let backlog = spool.links().ok()?.iter().map(|link| link.backlog.lines).sum();
    Some(Sibling { dir, backlog })
}
