//! Decides whose `packetboat-*` headers are trusted. Only nodes with a declared link to this agent qualify. For other
//! clients the headers are stripped, and this agent becomes the origin of their batches. It also becomes the origin if
//! the topology does not route a batch's origin through the sending node. No I/O.

use std::collections::HashSet;
use std::sync::Arc;

use topology::model::{InboundPeer, self_metric_prefix};
use topology::text::truncate;

use crate::users::Permissions;

/// The nodes with a declared link to this agent. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct DeclaredPeers(Arc<[Arc<DeclaredPeer>]>);

/// A node whose `packetboat-*` headers are trusted. Cheap to clone.
#[derive(Debug, Clone)]
pub struct TrustedPeer {
    peer: Arc<DeclaredPeer>,
    permissions: Permissions,
}

#[derive(Debug)]
struct DeclaredPeer {
    name: Arc<str>,
    origins: HashSet<String>,
}

/// A node's user claims to be another node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the login {login:?} belongs to node {node:?}, but CONNECT contains packetboat-node:{claimed}: \
     give each node its own user"
)]
pub struct NodeImpersonationError {
    login: String,
    node: String,
    claimed: String,
}

impl DeclaredPeers {
    /// Creates the set from the peers that the topology declares.
    pub fn new(peers: &[InboundPeer]) -> Self {
        Self(peers.iter().map(DeclaredPeer::new).collect())
    }

    /// Returns the session's node if its headers are trusted. `claimed_node` is CONNECT's `packetboat-node` header.
    ///
    /// If the agent has users, the authenticated user determines the node, and any claim must match it. Without users,
    /// identities cannot be verified, so the claim is trusted if the topology declares a link from that node.
    pub fn identify_peer(
        &self,
        permissions: &Permissions,
        claimed_node: Option<&[u8]>,
    ) -> Result<Option<TrustedPeer>, NodeImpersonationError> {
        let Some(login) = permissions.login() else {
            return Ok(claimed_node.and_then(|name| self.find(name, permissions)));
        };
        let Some(node) = permissions.node() else {
            return Ok(None);
        };

        if let Some(claimed_node) = claimed_node
            && claimed_node != node.as_bytes()
        {
            return Err(NodeImpersonationError {
                login: login.to_owned(),
                node: node.to_owned(),
                claimed: escaped_excerpt(claimed_node),
            });
        }

        Ok(self.find(node.as_bytes(), permissions))
    }

    /// Whether a subscriber is a node. A node receives batches in their stored form, and can permanently reject
    /// individual batches. Its link need not be declared, because the two nodes may run different versions of the
    /// topology. A node also needs a batch's sequence number to detect routing loops.
    pub fn is_node(permissions: &Permissions, claimed_node: Option<&[u8]>) -> bool {
        match permissions.login() {
            Some(_) => permissions.node().is_some(),
            None => claimed_node.is_some(),
        }
    }

    fn find(&self, name: &[u8], permissions: &Permissions) -> Option<TrustedPeer> {
        let peer = self.0.iter().find(|peer| peer.name.as_bytes() == name)?;
        let self_metric_prefixes = peer.origins.iter().map(|origin| self_metric_prefix(origin));
        Some(TrustedPeer {
            peer: Arc::clone(peer),
            permissions: permissions.with_self_metrics(self_metric_prefixes),
        })
    }
}

impl DeclaredPeer {
    fn new(peer: &InboundPeer) -> Arc<Self> {
        let origins = peer.origins.iter().cloned().collect();
        Arc::new(Self { name: peer.name.as_str().into(), origins })
    }
}

impl TrustedPeer {
    /// Returns a peer that this node connects to and collects from.
    pub fn for_collection(peer: &InboundPeer) -> Self {
        Self {
            peer: DeclaredPeer::new(peer),
            permissions: Permissions::unrestricted(),
        }
    }

    /// The node's name in the topology.
    pub fn name(&self) -> &Arc<str> {
        &self.peer.name
    }

    /// The permissions that determine what this node may send.
    pub fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    /// Whether the topology routes `origin` through this peer. The two nodes may run different versions of the
    /// topology.
    pub fn may_relay_origin(&self, origin: &str) -> bool {
        self.peer.origins.contains(origin)
    }
}

/// Truncates and escapes a header value for an error message.
fn escaped_excerpt(bytes: &[u8]) -> String {
    const MAX_EXCERPT_CHARS: usize = 60;

    truncate(&String::from_utf8_lossy(bytes), MAX_EXCERPT_CHARS)
        .escape_debug()
        .to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::tests::user;
    use topology::model::User;

    fn peers() -> DeclaredPeers {
        let peer = |name: &str, origins: &[&str]| InboundPeer {
            name: name.into(),
            origins: origins.iter().map(|&origin| origin.into()).collect(),
        };
        DeclaredPeers::new(&[peer("eu-edge", &["eu-edge", "dmz-web"]), peer("us-east", &["us-east"])])
    }

    fn node_permissions(node: &str) -> Permissions {
        Permissions::from_user(&User { node: Some(node.into()), ..user("link") })
    }

    fn assert_trusted_peer(permissions: &Permissions, claimed_node: Option<&str>, expected: Option<&str>) {
        let peer = peers()
            .identify_peer(permissions, claimed_node.map(str::as_bytes))
            .unwrap();
        assert_eq!(peer.as_ref().map(|peer| &**peer.name()), expected, "{claimed_node:?}");
    }

    #[test]
    fn without_users_a_client_may_claim_to_be_any_node_that_links_here() {
        let everybody = Permissions::unrestricted();
        assert_trusted_peer(&everybody, Some("eu-edge"), Some("eu-edge"));
        assert_trusted_peer(&everybody, Some("us-east"), Some("us-east"));
        for claimed_node in [None, Some(""), Some("eu"), Some("eu-edge "), Some("EU-EDGE"), Some("dmz-web")] {
            assert_trusted_peer(&everybody, claimed_node, None);
        }
    }

    #[test]
    fn with_users_a_client_is_only_the_node_of_its_user() {
        assert_trusted_peer(&node_permissions("eu-edge"), Some("eu-edge"), Some("eu-edge"));
        assert_trusted_peer(&node_permissions("eu-edge"), None, Some("eu-edge"));
        assert_trusted_peer(&node_permissions("unlinked"), Some("unlinked"), None);

        let producer = Permissions::from_user(&user("web"));
        assert_trusted_peer(&producer, Some("eu-edge"), None);
        assert_trusted_peer(&producer, None, None);
    }

    #[test]
    fn a_user_that_is_one_node_cannot_claim_to_be_another() {
        for claimed_node in [&b"us-east"[..], b"", b"eu-edge\n", &[b'x'; 5000]] {
            let error = peers()
                .identify_peer(&node_permissions("eu-edge"), Some(claimed_node))
                .unwrap_err();
            let text = error.to_string();
            assert!(text.starts_with("the login \"link\" belongs to node \"eu-edge\""), "{text}");
            assert!(text.len() < 300 && !text.contains('\n'), "{text}");
        }
    }

    #[test]
    fn a_subscriber_is_a_node_by_its_claim_or_by_its_user() {
        let producer = Permissions::from_user(&user("web"));
        for (permissions, claimed_node, expected) in [
            (&Permissions::unrestricted(), Some("unlinked"), true),
            (&Permissions::unrestricted(), None, false),
            (&node_permissions("unlinked"), None, true),
            (&producer, Some("eu-edge"), false),
            (&producer, None, false),
        ] {
            assert_eq!(
                DeclaredPeers::is_node(permissions, claimed_node.map(str::as_bytes)),
                expected,
                "{claimed_node:?}"
            );
        }
    }

    #[test]
    fn a_node_may_send_and_relay_self_metrics_regardless_of_its_prefixes() {
        let allows = |prefixes: &[&str], node: &str| {
            let prefixes = prefixes.iter().map(|&prefix| prefix.into()).collect();
            let user = User { node: Some("eu-edge".into()), prefixes, ..user("link") };
            let peer = peers()
                .identify_peer(&Permissions::from_user(&user), None)
                .unwrap()
                .unwrap();
            peer.permissions()
                .allows_name(format!("carbon.packetboat.{node}.backlog").as_bytes())
        };

        assert!(allows(&["dmz."], "eu-edge") && allows(&["dmz."], "dmz-web"));
        assert!(!allows(&["dmz."], "us-east") && !allows(&["dmz."], "eu-edge2"));
        assert!(allows(&[], "us-east"), "without prefixes any name is allowed");
    }

    #[test]
    fn a_node_may_bring_batches_of_the_origins_behind_its_link() {
        let peer = peers()
            .identify_peer(&node_permissions("eu-edge"), None)
            .unwrap()
            .unwrap();
        assert!(peer.may_relay_origin("eu-edge") && peer.may_relay_origin("dmz-web"));
        for origin in ["us-east", "", "dmz-web2", "dmz"] {
            assert!(!peer.may_relay_origin(origin));
        }
    }
}
