//! The permissions of an admitted session. Checks do no I/O and are cheap enough to run on every line.

use std::sync::Arc;

use line::ValidatedLines;
use topology::model::User;

/// A session's permissions, from CONNECT until it closes. Cheap to clone, and contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permissions(
    /// `None` if the agent has no users. Every client then has full access, but no login identifies it as a node.
    Option<Arc<UserGrants>>,
);

/// A user's permissions.
#[derive(Debug, Clone, PartialEq, Eq)]
struct UserGrants {
    /// The user, with the passcode and certificate removed.
    user: User,
    /// Self-metric prefixes, which a node may use regardless of its user's `prefixes`.
    self_metric_prefixes: Vec<String>,
}

impl Permissions {
    /// Returns the permissions that every client has when the agent has no users.
    pub fn unrestricted() -> Self {
        Self(None)
    }

    /// Returns the permissions of `user`.
    pub(crate) fn from_user(user: &User) -> Self {
        let user = User { passcode: None, certificate: None, ..user.clone() };
        Self(Some(Arc::new(UserGrants { user, self_metric_prefixes: Vec::new() })))
    }

    /// Additionally allows a node's self-metrics, whose names start with `prefixes`.
    pub(crate) fn with_self_metrics(&self, prefixes: impl Iterator<Item = String>) -> Self {
        let Some(grants) = &self.0 else { return self.clone() };
        Self(Some(Arc::new(UserGrants {
            user: grants.user.clone(),
            self_metric_prefixes: prefixes.collect(),
        })))
    }

    /// The login of the user, or `None` if the agent has no users.
    pub fn login(&self) -> Option<&str> {
        self.0.as_ref().map(|grants| grants.user.login.as_str())
    }

    /// The node that the user belongs to. `None` if the user is not a node, or if the agent has no users.
    pub(crate) fn node(&self) -> Option<&str> {
        self.0.as_ref()?.user.node.as_deref()
    }

    /// Whether SEND to `queue` is allowed.
    pub fn may_send(&self, queue: &str) -> bool {
        let Some(grants) = &self.0 else { return true };
        grants.user.send.iter().any(|allowed_queue| allowed_queue == queue)
    }

    /// Whether SUBSCRIBE to `queue` is allowed.
    pub fn may_subscribe(&self, queue: &str) -> bool {
        let Some(grants) = &self.0 else { return true };
        grants
            .user
            .subscribe
            .iter()
            .any(|allowed_queue| allowed_queue == queue)
    }

    /// Whether a metric may have this name. A prefix is compared byte by byte as it is written, so
    /// `dmz.web` also allows `dmz.website`, and `dmz.web.` does not.
    pub fn allows_name(&self, name: &[u8]) -> bool {
        let Some(prefixes) = self.allowed_prefixes() else {
            return true;
        };
        has_any_prefix(name, prefixes) || self.is_permitted_self_metric(name)
    }

    fn is_permitted_self_metric(&self, name: &[u8]) -> bool {
        self.0
            .as_ref()
            .is_some_and(|grants| has_any_prefix(name, &grants.self_metric_prefixes))
    }

    /// Whether the user's prefixes allow none of these LF-terminated lines. The node's self-metrics are ignored,
    /// because they are always allowed.
    pub fn forbids_all_lines(&self, lines: &[u8]) -> bool {
        let Some(prefixes) = self.allowed_prefixes() else {
            return false;
        };

        let mut has_forbidden_name = false;
        for name in lines.split(|&byte| byte == b'\n').filter_map(metric_name) {
            if self.is_permitted_self_metric(name) {
                continue;
            }
            if has_any_prefix(name, prefixes) {
                return false;
            }
            has_forbidden_name = true;
        }
        has_forbidden_name
    }

    /// Rejects the `lines` whose names are not allowed, starting at `first_index`.
    pub fn reject_forbidden_names(&self, lines: &mut ValidatedLines, first_index: u32) {
        if self.restricts_metric_names() {
            lines.reject_forbidden_names(first_index, |name| self.allows_name(name));
        }
    }

    /// Whether only some names are allowed.
    pub fn restricts_metric_names(&self) -> bool {
        self.allowed_prefixes().is_some()
    }

    /// The allowed prefixes, or `None` if any name is allowed.
    pub fn allowed_prefixes(&self) -> Option<&[String]> {
        let prefixes = &self.0.as_ref()?.user.prefixes;
        if prefixes.is_empty() { None } else { Some(prefixes) }
    }
}

fn has_any_prefix(name: &[u8], prefixes: &[String]) -> bool {
    prefixes.iter().any(|prefix| name.starts_with(prefix.as_bytes()))
}

/// Returns the metric name, which is the first whitespace-separated field. Returns `None` for a blank line.
fn metric_name(line: &[u8]) -> Option<&[u8]> {
    line.split(|&byte| matches!(byte, b' ' | b'\t'))
        .find(|field| !field.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::users::tests::user;

    fn web_permissions() -> Permissions {
        Permissions::from_user(&User {
            send: vec!["/queue/graphite".into()],
            prefixes: vec!["dmz.web.".into(), "dmz.w\u{e4}b".into()],
            ..user("web")
        })
    }

    #[test]
    fn without_users_everybody_has_all_permissions_except_those_of_a_node() {
        let permissions = Permissions::unrestricted();
        assert!(permissions.may_send("/queue/a") && permissions.may_subscribe("/queue/a"));
        assert!(permissions.allows_name(b"a.b"));
        assert!(!permissions.forbids_all_lines(b"a.b 1 1700000002\n"));
        assert_eq!((permissions.login(), permissions.node()), (None, None));
    }

    #[test]
    fn permissions_apply_only_for_the_named_queues() {
        let permissions = web_permissions();
        assert!(permissions.may_send("/queue/graphite"));
        for queue in ["/queue/graphite2", "/queue/", "", "/queue/GRAPHITE"] {
            assert!(!permissions.may_send(queue), "{queue}");
        }
        assert!(
            !permissions.may_subscribe("/queue/graphite"),
            "permission to send does not include permission to subscribe"
        );

        let reader =
            Permissions::from_user(&User { subscribe: vec!["/queue/graphite".into()], ..user("reader") });
        assert!(reader.may_subscribe("/queue/graphite") && !reader.may_subscribe("/queue/other"));
        assert!(
            !reader.may_send("/queue/graphite"),
            "permission to subscribe does not include permission to send"
        );
    }

    #[test]
    fn a_prefix_is_compared_byte_by_byte() {
        let check =
            |name: &[u8], expected| assert_eq!(web_permissions().allows_name(name), expected, "{name:?}");
        check(b"dmz.web.cpu", true);
        check(b"dmz.web.", true);
        check(b"dmz.web", false);
        check(b"dmz.website.cpu", false);
        check(b"Dmz.web.cpu", false);
        check(b".dmz.web.cpu", false);
        check(b"", false);
        check(b"dmz.w\xc3\xa4b", true);
        check(b"dmz.w\xc3", false);

        let unrestricted_user = Permissions::from_user(&user("any"));
        assert!(unrestricted_user.allows_name(b"a") && unrestricted_user.allows_name(b""));
    }

    /// A node merges its self-metrics with other batches. They must not make the other lines count as allowed.
    #[test]
    fn self_metrics_do_not_affect_the_check_of_the_other_lines() {
        let node = web_permissions().with_self_metrics(std::iter::once("carbon.packetboat.edge.".to_owned()));
        let check = |lines: &[u8], expected| {
            assert_eq!(node.forbids_all_lines(lines), expected, "{:?}", String::from_utf8_lossy(lines));
        };

        check(b"carbon.packetboat.edge.backlog 1 1700000002\neu.a 1 1700000002\n", true);
        check(b"carbon.packetboat.edge.backlog 1 1700000002\n", false);
        check(b"eu.a 1 1700000002\ndmz.web.a 1 1700000002\n", false);
        check(b"eu.a 1 1700000002\n", true);
        check(b"\n", false);
        assert!(node.allows_name(b"carbon.packetboat.edge.backlog"));
        assert!(!Permissions::from_user(&user("any")).forbids_all_lines(b"eu.a 1 1700000002\n"));
    }

    #[test]
    fn the_name_of_a_line_is_its_first_field() {
        let check = |lines: &[u8], expected| {
            assert_eq!(
                web_permissions().forbids_all_lines(lines),
                expected,
                "{:?}",
                String::from_utf8_lossy(lines)
            );
        };

        check(b"", false);
        check(b"eu.a 1 1700000002\r\n", true);
        check(b" \tdmz.web.a 1 1700000002\r\n\r\n \n", false);
        check(b" eu.a dmz.web.a\n", true);
        check(b"\x0cdmz.web.a 1 1700000002\n", true);
    }
}
