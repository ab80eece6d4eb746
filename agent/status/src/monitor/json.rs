//! The responses of the JSON endpoints: status, history, dead letters and audit records.

use std::sync::Arc;

use bytes::Bytes;
use delivery::UnverifiedRange;
use serde::Serialize;
use spool::{AuditRecords, ReadConsistency, ReadOnlySpool, Spool};

use super::{NodeIdentity, NodeMonitor, StatusRenderError};
use crate::NodeStatus;
use crate::events::{self, OutageEvent};

const MAX_LISTED_DEAD_LETTERS: usize = 20;

/// The content of `/status.json`.
#[derive(Debug, Serialize)]
struct StatusResponse {
    #[serde(flatten)]
    status: NodeStatus,
    /// The latest losses and delays among the lists of `packetboat outages`, for the web UI.
    events: Vec<OutageEvent>,
}

/// The content of `/numbers.json`.
#[derive(Debug, Serialize)]
struct AuditResponse {
    #[serde(flatten)]
    node: NodeIdentity,
    #[serde(flatten)]
    account: AuditRecords,
    unverified: Vec<UnverifiedRange>,
}

impl NodeMonitor {
    /// The current status, as JSON.
    pub async fn status_json(&self) -> Result<Bytes, StatusRenderError> {
        let status = self.read_status(ReadConsistency::Exact).await?;
        let response = StatusResponse { events: events::from_status(&status), status };
        Ok(serde_json::to_vec_pretty(&response)?.into())
    }

    /// The recent history, as JSON.
    pub fn history_json(&self) -> Result<Bytes, StatusRenderError> {
        let history = self.lock_state().history.to_json(self.0.clock.read());
        encode_json(&history)
    }

    /// The latest dead letters, as JSON.
    pub async fn dead_letters_json(&self) -> Result<Bytes, StatusRenderError> {
        let read = |spool: &mut Spool| spool.latest_dead_letters(MAX_LISTED_DEAD_LETTERS);
        let dead_letters = self.0.spool.read(read).await?;
        encode_json(&dead_letters)
    }

    /// The sequence number records, as JSON. Reads the file outside the spool thread, because a million batches take
    /// about a second.
    pub async fn audit_records_json(&self) -> Result<Bytes, StatusRenderError> {
        let node = self.components().node.clone();
        let dir = self.0.spool.run_on_thread(|spool| spool.dir().to_owned()).await?;
        let unverified = self.watermark_snapshot(self.0.clock.read()).unverified;

        let guard = Arc::clone(&self.0.audit_read_lock).lock_owned().await;
        #[expect(
            clippy::disallowed_methods,
            reason = "producers must not wait for it, and one runs at a time"
        )]
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let records = ReadOnlySpool::open_in_owner_process(&dir)?.audit_records()?;
            encode_json(&AuditResponse { node, account: records, unverified })
        });
        task.await?
    }
}

fn encode_json(value: &impl Serialize) -> Result<Bytes, StatusRenderError> {
    Ok(serde_json::to_vec(value)?.into())
}
