//! The state file that lists the broker queues from which this agent has moved to the private queue.
//!
//! If the file is missing or unreadable, a link starts on the named queue, and moves again at the first reply.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use files::state_file;
use tokio::sync::Mutex;

const FILE_NAME: &str = "private-queues-1.json";

/// The content of the file. Queues are identified as in [`spool::SpoolLinkConfig::broker_queue`]. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct PrivateQueueStore(Arc<Mutex<(PathBuf, BTreeSet<String>)>>);

impl PrivateQueueStore {
    /// Reads the file in `dir`. Call this before any link starts.
    pub async fn load(&self, dir: &Path) {
        let path = dir.join(FILE_NAME);
        let queues = state_file::load_or_default(&path, "the links start on the named queue");
        *self.0.lock().await = (path, queues);
    }

    /// Forgets the queues for which the topology no longer has acknowledgements.
    pub async fn retain(&self, acknowledged_queues: &[&str]) {
        self.update(|queues| queues.retain(|queue| acknowledged_queues.contains(&queue.as_str())))
            .await;
    }

    pub(super) async fn contains(&self, queue: &str) -> bool {
        self.0.lock().await.1.contains(queue)
    }

    /// Records whether the link to `queue` uses the private queue.
    pub async fn set(&self, queue: &str, is_private: bool) {
        self.update(|queues| {
            queues.remove(queue);
            queues.extend(is_private.then(|| queue.to_owned()));
        })
        .await;
    }

    async fn update(&self, change: impl FnOnce(&mut BTreeSet<String>)) {
        let (path, queues) = &mut *self.0.lock().await;
        let previous_queues = queues.clone();
        change(queues);
        if *queues == previous_queues {
            return;
        }

        let write = async { state_file::replace_atomically(path, serde_json::to_vec(queues)?).await };
        if let Err(error) = write.await {
            tracing::warn!(file = %path.display(), %error, "cannot save which links use a private queue");
        }
    }
}
