//! Opens a session with CONNECT and CONNECTED, and identifies its client again after a topology reload.

use std::sync::Arc;

use access::users::{DeclaredPeers, NodeImpersonationError, Permissions, PresentedCredentials};
use forwarder::stomp::StompVersion;
use forwarder::wire;

use super::{PendingLinesAndReceipts, StompServerSession, StompSessionAction};
use crate::stomp::error::StompSessionRejection;
use crate::stomp::frame::ClientFrame;
use crate::stomp::{StompServerSettings, encode, negotiate};

impl StompServerSession {
    pub(super) fn on_connect(
        &mut self,
        frame: &ClientFrame<'_>,
    ) -> Result<StompSessionAction, StompSessionRejection> {
        if self.is_connected || self.negotiated.is_some() {
            return Err(StompSessionRejection::AlreadyConnected(frame.command.as_str()));
        }

        let is_node = frame.header("packetboat-node").is_some();
        if is_node && frame.header(wire::CAPABILITIES_HEADER).is_none() {
            return Err(StompSessionRejection::UnsupportedRelease);
        }

        // During a drain, admit only clients that may fetch the backlog. A producer that cannot connect keeps its
        // metrics.
        let may_fetch = self.settings.accepts_subscribers && (is_node || self.settings.needs_subscribers);
        if self.settings.is_draining && !may_fetch {
            return Err(StompSessionRejection::Drained);
        }

        let version = negotiate::select_version(frame)?;
        let heartbeats = negotiate::select_heartbeats(frame, version, &self.settings)?;

        let owned_header = |name| frame.header(name).map(|value| value.into_owned());
        self.claimed_node = owned_header("packetboat-node");
        self.negotiated = Some((version, heartbeats));
        Ok(StompSessionAction::Authenticate(PresentedCredentials {
            login: owned_header("login"),
            passcode: owned_header("passcode"),
        }))
    }

    /// Opens the session for a client that was admitted with `permissions`.
    pub(in crate::stomp) fn on_authenticated(&mut self, permissions: Permissions) -> StompSessionAction {
        let Some((version, heartbeats)) = self.negotiated.take() else {
            return StompSessionAction::Continue;
        };
        self.version = version;
        self.is_connected = true;

        if let Err(error) = self.set_peer_and_permissions(permissions) {
            return self.error_close_action(error.into(), None);
        }
        self.has_dictionary_encoding = self.is_node && self.claimed_node.is_some();

        self.queue_connected_frame();
        StompSessionAction::Open(heartbeats)
    }

    /// Returns the value of the `packetboat-encodings` header for this client.
    fn offered_encodings(&self) -> String {
        // Only nodes with a link may send compressed frames. Other clients send plain lines.
        let body_encodings = if self.peer.is_some() {
            "plain,zstd,remote-write"
        } else {
            "plain"
        };

        if self.has_dictionary_encoding {
            format!("{body_encodings},{},{}", wire::SERIES_ENCODING, wire::WATERMARK_CAPABILITY)
        } else {
            body_encodings.to_owned()
        }
    }

    /// Queues the response to CONNECT (STOMP 1.2, "CONNECTED Frame").
    fn queue_connected_frame(&mut self) {
        let version = self.version;
        let encodings = self.offered_encodings();
        let session = format!("packetboat-{}", self.number);
        let offered_ms = self.settings.offered_heartbeat_interval.as_millis();
        let requested_ms = self.settings.requested_heartbeat_interval.as_millis();
        let heart_beat = format!("{offered_ms},{requested_ms}");

        let mut headers: Vec<(&str, &[u8])> = vec![
            ("version", version.as_str().as_bytes()),
            ("session", session.as_bytes()),
            ("server", concat!("packetboat/", env!("CARGO_PKG_VERSION")).as_bytes()),
            ("packetboat-wire", wire::WIRE_VERSION.as_bytes()),
            ("packetboat-encodings", encodings.as_bytes()),
            ("packetboat-node", self.settings.node.as_bytes()),
        ];
        if version > StompVersion::V1_0 {
            headers.push(("heart-beat", heart_beat.as_bytes()));
        }

        encode::append_frame(version, "CONNECTED", &headers, b"", &mut self.replies);
    }

    /// Determines whether the client is a node, and its effective permissions.
    fn set_peer_and_permissions(&mut self, permissions: Permissions) -> Result<(), NodeImpersonationError> {
        let node = self.claimed_node.as_deref();
        self.is_node = DeclaredPeers::is_node(&permissions, node);
        self.peer = self.settings.declared_peers.identify_peer(&permissions, node)?;
        self.next_hop = if self.peer.is_some() {
            None
        } else {
            self.settings
                .next_hops
                .iter()
                .find(|hop| node == Some(hop.as_bytes()))
                .cloned()
        };

        // In addition to its user's permissions, a node may always send its self-metrics.
        self.permissions = match &self.peer {
            Some(peer) => peer.permissions().clone(),
            None => permissions,
        };
        Ok(())
    }

    /// Applies the settings of a reloaded topology. The caller must have collected all buffered lines. `permissions`
    /// are the client's new permissions, if it has logged in.
    pub(in crate::stomp) fn on_reload(
        &mut self,
        settings: Arc<StompServerSettings>,
        permissions: Option<Permissions>,
    ) -> Result<(), StompSessionRejection> {
        let old_settings = std::mem::replace(&mut self.settings, settings);
        let queues = &self.settings.destinations;
        let old_indexes: Vec<_> = queues
            .iter()
            .map(|name| old_settings.destinations.iter().position(|old_name| old_name == name))
            .collect();
        self.transactions.remap_queues(&old_indexes)?;
        self.buffered_lines = PendingLinesAndReceipts::new(queues.len());
        self.sender_status = self.settings.peer_tracker.sender_status_feed();

        let old_permissions = self.permissions.clone();
        let was_peer = self.is_peer();
        if let Some(permissions) = permissions {
            self.set_peer_and_permissions(permissions)?;
        }

        let has_new_permissions = self.permissions != old_permissions;
        if self.subscriptions.is_any_open() && (has_new_permissions || self.is_peer() != was_peer) {
            return Err(StompSessionRejection::Reloaded);
        }
        // An open transaction may contain lines that are no longer permitted.
        if self.transactions.is_any_open() && has_new_permissions {
            return Err(StompSessionRejection::PermissionsChanged);
        }
        Ok(())
    }
}
