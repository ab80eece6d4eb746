//! Persists how far each munin-node's history has been fetched, so that an agent restart leaves no gap.
//!
//! A missing or stale file is harmless: the agent fetches some values again, and Graphite overwrites them.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use files::state_file;
use tokio::sync::Mutex;

const FILE_NAME: &str = "munin.json";

/// The positions by node, in seconds since the Unix epoch. Cheap to clone.
#[derive(Debug, Clone)]
pub struct MuninHistoryPositions(Arc<MuninPositionFile>);

#[derive(Debug)]
struct MuninPositionFile {
    path: PathBuf,
    positions: Mutex<BTreeMap<String, i64>>,
}

impl MuninHistoryPositions {
    /// Reads the file from the spool directory `dir`.
    pub fn load(dir: &Path) -> Self {
        let path = dir.join(FILE_NAME);
        let positions: BTreeMap<_, _> =
            state_file::load_or_default(&path, "the last day is fetched from each munin-node again");
        Self(Arc::new(MuninPositionFile { path, positions: positions.into() }))
    }

    /// Returns how far the history of `node` has been fetched, or `None` if it never was.
    pub(super) async fn get(&self, node: &str) -> Option<i64> {
        self.0.positions.lock().await.get(node).copied()
    }

    /// Records that everything up to `seconds` is committed.
    pub(super) async fn set_and_save(&self, node: &str, seconds: i64) {
        let mut positions = self.0.positions.lock().await;
        positions.insert(node.to_owned(), seconds);
        if let Err(error) = write_positions(&self.0.path, &positions).await {
            tracing::debug!(%error, "cannot save a munin-node's history position");
        }
    }
}

/// Replaces the file atomically.
async fn write_positions(path: &Path, positions: &BTreeMap<String, i64>) -> io::Result<()> {
    state_file::replace_atomically(path, serde_json::to_vec(positions)?).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn positions_survive_a_restart_and_a_corrupt_file_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let positions = MuninHistoryPositions::load(dir.path());
        assert_eq!(positions.get("web1:4949").await, None);

        positions.set_and_save("web1:4949", 5).await;
        positions.set_and_save("web2:4949", 7).await;
        assert_eq!(MuninHistoryPositions::load(dir.path()).get("web1:4949").await, Some(5));

        tokio::fs::write(dir.path().join(FILE_NAME), "{ damaged")
            .await
            .unwrap();
        assert_eq!(MuninHistoryPositions::load(dir.path()).get("web1:4949").await, None);
    }

    /// Other releases read this file after an upgrade or a rollback.
    #[tokio::test]
    async fn the_file_format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("munin.json");
        tokio::fs::write(&path, r#"{"web2:4949":1700000300}"#).await.unwrap();

        let positions = MuninHistoryPositions::load(dir.path());
        assert_eq!(positions.get("web2:4949").await, Some(1_700_000_300));

        positions.set_and_save("web1:4949", 1_700_000_000).await;
        let json = tokio::fs::read_to_string(&path).await.unwrap();
        assert_eq!(json, r#"{"web1:4949":1700000000,"web2:4949":1700000300}"#);
    }
}
