//! Shows the whole mesh from one of its nodes.

use bytes::Bytes;
use forwarder::Clock;
use topology::model::{MeshView, Roster, TlsClient};

/// The part of the survey that outlives a reload.
#[derive(Debug, Default)]
pub(crate) struct Sightings {}

/// Makes `/mesh.json` for one topology.
#[derive(Debug)]
pub(crate) struct Surveyor {
    mesh: String,
    own: String,
    roster: Roster,
    clock: Clock,
}

impl Sightings {
    /// The surveyor of the node `own`.
    pub(crate) fn surveyor(&self, mesh: &MeshView, own: &str, _: &TlsClient, clock: &Clock) -> Surveyor {
        let (roster, clock) = (mesh.roster.clone(), clock.clone());
        Surveyor { mesh: mesh.name.clone(), own: own.to_owned(), roster, clock }
    }
}

impl Surveyor {
    /// The nodes of the mesh, as JSON.
    pub(crate) fn page(&self) -> serde_json::Result<Bytes> {
        let nodes = self.roster.members.iter();
        let nodes: Vec<_> =
            nodes.map(|it| serde_json::json!({ "name": it.name, "region": it.region })).collect();
        let page = serde_json::json!({
            "mesh": self.mesh, "seen_from": self.own, "now_ms": self.clock.now_ms(), "nodes": nodes,
        });
        Ok(serde_json::to_vec(&page)?.into())
    }
}
