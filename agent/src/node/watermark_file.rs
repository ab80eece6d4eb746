//! The file `marks.json` in the spool directory, which keeps the watermarks and the history of the sites across restarts.

use std::path::Path;

use anyhow::Context as _;
use delivery::SavedWatermarkState;
use files::state_file::{self, UnreadableFile};
use forwarder::WallTime;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use status::sites::SavedSiteHistory;

const FILE_NAME: &str = "marks.json";

/// The content of the file.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Value")]
pub(crate) struct WatermarkFile {
    #[serde(flatten)]
    pub(crate) watermarks: SavedWatermarkState,
    #[serde(flatten)]
    pub(crate) sites: SavedSiteHistory,
}

/// Reads each part from its own keys. A flattened struct could not read maps with numeric keys.
impl TryFrom<Value> for WatermarkFile {
    type Error = serde_json::Error;

    fn try_from(json: Value) -> Result<Self, Self::Error> {
        Ok(Self {
            watermarks: Deserialize::deserialize(&json)?,
            sites: Deserialize::deserialize(&json)?,
        })
    }
}

impl WatermarkFile {
    /// Loads the file in `dir` at startup.
    pub(super) fn load(dir: &Path) -> Result<Self, UnreadableFile> {
        state_file::load(&dir.join(FILE_NAME), "the deliveries of the last day count as unverified")
    }

    /// Reads the file in `dir` for a command.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(FILE_NAME);
        state_file::read_json(&path).with_context(|| format!("cannot read {}", path.display()))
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
    // An unreadable file is left for the start of the node, which reports it.
    let Ok(mut file) = WatermarkFile::read(dir) else { return };

    let mut content = file.clone();
    content.watermarks.spool_created_ms = Some(now);
    file.update(dir, content).await;
}
