//! The file `marks.json` in the spool directory, which keeps the watermarks and the history of the sites across restarts.

use std::path::Path;

use delivery::SavedWatermarkState;
use files::state_file;
use forwarder::WallTime;
use serde::Serialize;
use status::sites::SavedSiteHistory;

pub(crate) const FILE_NAME: &str = "marks.json";

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Serialize)]
pub(crate) struct WatermarkFile {
    #[serde(flatten)]
    pub(crate) watermarks: SavedWatermarkState,
    #[serde(flatten)]
    pub(crate) sites: SavedSiteHistory,
}

impl WatermarkFile {
    /// Reads each part from its own keys. A flattened struct could not read maps with numeric keys.
    pub(crate) fn parse(json: &[u8]) -> Self {
        Self {
            watermarks: serde_json::from_slice(json).unwrap_or_default(),
            sites: serde_json::from_slice(json).unwrap_or_default(),
        }
    }

    /// Loads the file in `dir`. If it is unreadable, the watermarks are unknown until new ones arrive.
    pub(super) async fn load(dir: &Path) -> Self {
        match state_file::read(&dir.join(FILE_NAME)).await {
            Ok(json) => Self::parse(&json),
            Err(_) => Self::default(),
        }
    }

    /// Replaces the file in `dir` with `content`, if that differs. Failure is harmless, because older watermarks remain
    /// valid. The file is replaced atomically, because an empty file would lose the spool creation time.
    pub(crate) async fn update(&mut self, dir: &Path, content: Self) {
        if content == *self {
            return;
        }

        let file = dir.join(FILE_NAME);
        let write = async { state_file::replace_atomically(&file, serde_json::to_vec(&content)?).await };
        match write.await {
            Ok(()) => *self = content,
            Err(error) => {
                tracing::debug!(file = %file.display(), %error, "cannot save the watermarks");
            }
        }
    }
}

/// Records that the spool in `dir` was created at `now`. Watermark messages include this timestamp, so the next hops
/// can detect a replaced spool.
pub(super) async fn record_spool_creation(dir: &Path, now: WallTime) {
    let mut file = WatermarkFile::load(dir).await;
    let mut content = file.clone();
    content.watermarks.spool_created_ms = Some(now);
    file.update(dir, content).await;
}
