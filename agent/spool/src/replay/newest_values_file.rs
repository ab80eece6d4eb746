//! Reads the file in which 0.7.0 has stored the lines that had overtaken a link's backlog.

use std::fs;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use crate::ids::{BatchRowId, LinkRowId};
use crate::tables::held::ReplayCopy;

#[derive(Deserialize)]
struct StoredLine {
    line: String,
    hops: Option<String>,
    row: BatchRowId,
}

/// Each line, with the batch that it was in. Empty without a file.
pub(super) fn read(dir: &Path, link: LinkRowId) -> Vec<(BatchRowId, ReplayCopy)> {
    let json = fs::read(path(dir, link)).unwrap_or_default();
    let lines: Vec<StoredLine> = serde_json::from_slice(&json).unwrap_or_default();

    let to_copy = |StoredLine { line, hops, row }| {
        (row, ReplayCopy { hops: hops.map(Into::into), content: line.into() })
    };
    lines.into_iter().map(to_copy).collect()
}

pub(super) fn remove(dir: &Path, link: LinkRowId) {
    drop(fs::remove_file(path(dir, link)));
}

fn path(dir: &Path, link: LinkRowId) -> PathBuf {
    dir.join(format!("newest-values-1.{}.json", link.0))
}
