//! The responses of the JSON endpoints: status, history, dead letters and audit records.

use std::sync::Arc;

use bytes::Bytes;
use delivery::{UnverifiedRange, WatermarkSnapshot};
use serde::Serialize;
use spool::{AuditRecords, DropReason, ReadConsistency, ReadOnlySpool, Spool};

use super::{NodeIdentity, NodeMonitor, StatusRenderError};
use crate::NodeStatus;
use crate::incidents::{IncidentHistory, LatestIncidents};
use crate::losses::drop_reason;

const MAX_LISTED_DEAD_LETTERS: usize = 20;

/// The content of `/status.json`.
#[derive(Debug, Serialize)]
struct StatusResponse {
    #[serde(flatten)]
    status: NodeStatus,
    #[serde(flatten)]
    incidents: LatestIncidents,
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
        let response = StatusResponse {
            incidents: IncidentHistory::for_nodes(std::slice::from_ref(&status)).latest(),
            status,
        };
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
        let WatermarkSnapshot { unverified, spool_created_at, .. } =
            self.watermark_snapshot(self.0.clock.read());
        let acknowledged_by = self.acknowledging_next_hops().await?;

        let guard = Arc::clone(&self.0.audit_read_lock).lock_owned().await;
        #[expect(
            clippy::disallowed_methods,
            reason = "producers must not wait for it, and one runs at a time"
        )]
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            let records = AuditRecords {
                created_ms: spool_created_at,
                acknowledged_by,
                ..ReadOnlySpool::open_in_owner_process(&dir)?.audit_records()?
            };
            encode_json(&AuditResponse { node, account: records, unverified })
        });
        task.await?
    }

    /// See [`AuditRecords::acknowledged_by`].
    async fn acknowledging_next_hops(&self) -> Result<Vec<String>, StatusRenderError> {
        let status = self.read_status(ReadConsistency::Recent).await?;
        let has_given_up = status.unverified.iter().any(|range| range.node == status.name)
            || status
                .losses
                .iter()
                .any(|loss| drop_reason(loss) == Some(DropReason::AtBroker));

        let links = status
            .links
            .iter()
            .filter(|link| !has_given_up && status.acks.private_links.contains(&link.name));
        Ok(links
            .flat_map(|link| &link.next_hops)
            .map(|next_hop| next_hop.name.clone())
            .collect())
    }
}

fn encode_json(value: &impl Serialize) -> Result<Bytes, StatusRenderError> {
    Ok(serde_json::to_vec(value)?.into())
}
