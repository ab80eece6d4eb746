//! Checks that an agent with `users` will accept the nodes that connect to it over declared links. The operator then
//! sees login and permission errors during validation, instead of in an ERROR frame at run time.

use std::collections::{HashMap, HashSet};

use crate::check::read::drafts::MeshDraft;
use crate::check::read::links::{ForwardLinkDraft, LocatedNodeName};
use crate::check::read::value::ConfigValue;
use crate::model::{QueueSettings, StompUpstream, User};
use crate::names::{closest_match, escape_for_message};

/// The queue operations that a link performs on the remote agent.
#[derive(Clone, Copy)]
pub(super) enum QueueAccess<'q> {
    /// The link sends to its destinations among these queues of the mesh.
    Send(&'q ForwardLinkDraft<'q>, &'q [QueueSettings]),
    Subscribe(&'q str),
}

/// The users of each agent that requires authentication.
pub(super) struct UsersByAgent<'d> {
    by_agent: HashMap<&'d str, AgentUsers<'d>>,
}

/// The users of one agent.
struct AgentUsers<'d> {
    in_file_order: &'d [User],
    by_login: HashMap<&'d str, &'d User>,
}

impl<'d> UsersByAgent<'d> {
    pub(super) fn from_drafts(drafts: &'d MeshDraft<'d>) -> Self {
        let mut by_agent = HashMap::new();

        for draft in &drafts.agents.valid_nodes {
            let agent = &draft.model;
            if agent.users.is_empty() {
                continue;
            }

            // If users share a login, the first one wins.
            let mut by_login = HashMap::new();
            for user in &agent.users {
                by_login.entry(user.login.as_str()).or_insert(user);
            }
            by_agent.insert(agent.name.as_str(), AgentUsers { in_file_order: &agent.users, by_login });
        }

        Self { by_agent }
    }

    /// Reports why the `remote` agent would reject the login or the queue operations of `node`'s `link`.
    pub(super) fn report_denied_access(
        &self,
        node: &str,
        remote: &LocatedNodeName<'_>,
        link: &StompUpstream,
        access: QueueAccess<'_>,
    ) {
        let Some(users) = self.by_agent.get(remote.name) else {
            return;
        };
        let agent = escape_for_message(remote.name);
        let user = link.login.as_deref().and_then(|login| users.by_login.get(login));
        let has_certificate = link.tls.as_ref().is_some_and(|tls| tls.identity.is_some());

        if let Some(user) = user
            && (has_certificate || link.passcode_file.is_some())
        {
            check_role_and_permissions(&remote.value, node, &agent, user, access);
            return;
        }

        // The topology does not contain the names in a certificate, so the matching user is unknown.
        if has_certificate {
            return;
        }

        let Some(raw_login) = &link.login else {
            let message = format!("agent `{agent}` requires authentication, but this link has no `login`");
            remote.value.report_error(message, "add `login` and `passcode_file`");
            return;
        };
        let login = escape_for_message(raw_login);

        if user.is_some() {
            let message =
                format!("agent `{agent}` requires a passcode for `{login}`, but this link has none");
            remote.value.report_error(message, "add a `passcode_file`");
            return;
        }

        let message = format!("agent `{agent}` has no user `{login}`, which is this link's login");
        let valid_logins = users.in_file_order.iter().map(|user| user.login.as_str());
        let fix = match closest_match(raw_login, valid_logins) {
            Some(suggestion) => format!("did you mean `{}`?", escape_for_message(suggestion)),
            None => format!("add `{login}` to the `users` of `{agent}`"),
        };
        remote.value.report_error(message, fix);
    }
}

/// Reports missing permissions, and a node that logs in as a user without `role: node`. The agent would treat that node
/// as an ordinary client: it would ignore the `packetboat-*` headers, and suspect every batch that the node returns of
/// being invalid.
fn check_role_and_permissions(
    value: &ConfigValue<'_>,
    node: &str,
    agent: &str,
    user: &User,
    access: QueueAccess<'_>,
) {
    let login = escape_for_message(&user.login);

    if user.node.is_none() {
        let role = if user.login == node {
            "`role: node`"
        } else {
            &format!("`role: node` and `node: {node}`")
        };
        let message =
            format!("`{node}` logs in as user `{login}` of agent `{agent}`, which has no `role: node`");
        value.report_error(message, format!("add {role} to user `{login}`"));
    }

    let (verb, key, permissions, queues) = match access {
        QueueAccess::Send(link, queues) => {
            ("send to", "send", &user.send, link.remote_queue_names(queues).collect())
        }
        QueueAccess::Subscribe(queue) => ("subscribe to", "subscribe", &user.subscribe, vec![queue]),
    };
    let permissions: HashSet<&str> = permissions.iter().map(String::as_str).collect();

    for queue in queues {
        if permissions.contains(queue) {
            continue;
        }

        let queue = escape_for_message(queue);
        let message = format!(
            "user `{login}` of agent `{agent}` lacks permission to {verb} `{queue}`, which this link uses"
        );
        value.report_error(message, format!("add the queue to the user's `{key}`"));
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::assert_errors;

    /// `a` on line 4 has users, and `b` on line 5 connects to it.
    fn topology_yaml(users: &str, connection: &str) -> String {
        format!(
            "mesh: m\nqueues: [/queue/b]\nagents:\n  a: {{ host: a, listen: {{ stomp+tls: 0.0.0.0:1 }}, tls: {{ cert: /c, key: /k, \
             client_ca: /ca }}, users: {{ {users} }} }}\n  b: {{ host: b, {connection} }}\n"
        )
    }

    const USERS: &str = "us: { passcode_hash_file: /h, send: [/queue/graphite, /queue/b], subscribe: /queue/b, role: node, node: b }";

    fn check_connection(connection: &str, expected: &str) {
        assert_errors(&topology_yaml(USERS, connection), expected);
    }

    #[test]
    fn a_link_has_a_login_or_a_certificate() {
        let message = "agent `a` requires authentication, but this link has no `login`; add `login` and `passcode_file`";
        check_connection("forward: { to: a }", &format!("line 5: agents.b.forward.to: {message}"));
        check_connection("collect: a", &format!("line 5: agents.b.collect: {message}"));

        let collect = "collect: { from: a, queue: /queue/b, login: us, passcode_file: /p }";
        assert_errors(
            &format!("{}consumers: {{ c: {{ from: a, graphite: [g] }} }}", topology_yaml(USERS, collect)),
            &format!("line 6: consumers.c.from: {message}"),
        );

        check_connection(
            "forward: { to: a, login: us }",
            "line 5: agents.b.forward.to: agent `a` requires a passcode for `us`, but this link has none; add a \
             `passcode_file`",
        );

        for connection in [
            "forward: { to: a, login: us, passcode_file: /p }",
            "forward: { to: a, tls: { cert: /c, key: /k } }",
            "tls: { cert: /c, key: /k }, forward: { to: a }",
        ] {
            assert!(Topology::parse(&topology_yaml(USERS, connection)).is_ok(), "{connection}");
        }
    }

    #[test]
    fn a_link_with_an_unknown_login_is_an_error() {
        check_connection(
            "forward: { to: a, login: u, passcode_file: /p }",
            "line 5: agents.b.forward.to: agent `a` has no user `u`, which is this link's login; did you mean `us`?",
        );
        check_connection(
            "forward: { to: a, login: zz, passcode_file: /p }",
            "line 5: agents.b.forward.to: agent `a` has no user `zz`, which is this link's login; add `zz` to the \
             `users` of `a`",
        );
    }

    #[test]
    fn a_link_without_the_permissions_that_it_needs_is_an_error() {
        check_connection(
            "collect: { from: a, login: us, passcode_file: /p }",
            "line 5: agents.b.collect.from: user `us` of agent `a` lacks permission to subscribe to \
             `/queue/graphite`, which this link uses; add the queue to the user's `subscribe`",
        );

        let connection = "collect: { from: a, queue: /queue/b, login: us, passcode_file: /p }";
        assert!(Topology::parse(&topology_yaml(USERS, connection)).is_ok());

        assert_errors(
            &topology_yaml(
                "us: { passcode_hash_file: /h, send: /queue/graphite, role: node, node: b }",
                "forward: { to: a, login: us, passcode_file: /p }",
            ),
            "line 5: agents.b.forward.to: user `us` of agent `a` lacks permission to send to `/queue/b`, which this \
             link uses; add the queue to the user's `send`",
        );
    }

    #[test]
    fn a_node_logs_in_as_a_node() {
        let check_role = |login, role| {
            let users = format!("{login}: {{ passcode_hash_file: /h, subscribe: /queue/graphite }}");
            let message = format!(
                "line 5: agents.b.collect.from: `b` logs in as user `{login}` of agent `a`, which has no `role: \
                 node`; add {role} to user `{login}`"
            );
            assert_errors(
                &topology_yaml(&users, &format!("collect: {{ from: a, login: {login}, passcode_file: /p }}")),
                &message,
            );
        };

        check_role("b", "`role: node`");
        check_role("us", "`role: node` and `node: b`");
    }
}
