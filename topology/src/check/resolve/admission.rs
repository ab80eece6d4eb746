//! Checks that an agent with `users` admits the nodes that dial it over declared links. The operator learns
//! of a refusal here, and not from an ERROR frame once the agents run.

use std::collections::{HashMap, HashSet};

use crate::check::read::agents::AgentDraft;
use crate::check::read::value::Value;
use crate::model::{StompUpstream, User};
use crate::names::{closest, plain};

/// The use that a link makes of a queue at its far end.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkUse {
    Send,
    Subscribe,
}

/// The users of an agent that admits nobody else.
pub(crate) struct Logins<'m> {
    agent: &'m str,
    /// In the order of the file.
    users: Vec<&'m User>,
    by_login: HashMap<&'m str, &'m User>,
}

impl<'m> Logins<'m> {
    /// `None` if the agent has no users, or a faulty one.
    pub(crate) fn of(agent: &'m AgentDraft<'_>) -> Option<Self> {
        let drafts = Some(&agent.users).filter(|drafts| !drafts.is_empty())?;
        let users: Vec<&User> = drafts.iter().map(|draft| draft.user.as_ref().ok()).collect::<Option<_>>()?;
        // The first of several users with one login counts.
        let by_login = users.iter().rev().map(|user| (&*user.login, *user)).collect();
        Some(Self { agent: agent.node.name, users, by_login })
    }
}

/// Reports at `at` why `agent` would refuse the link of `node`, or the use that it makes of `queues`.
pub(crate) fn check<'q>(
    at: &Value<'_>,
    node: &str,
    Logins { agent, users, by_login }: &Logins<'_>,
    link: &StompUpstream,
    link_use: LinkUse,
    queues: impl Iterator<Item = &'q str>,
) {
    let name = plain(agent);
    // The topology does not know the names in a certificate, so it does not know the user either.
    let shows_certificate = link.tls.as_ref().is_some_and(|tls| tls.identity.is_some());
    let Some(login) = &link.login else {
        if !shows_certificate {
            let message = format!("agent `{name}` accepts only its `users`, and this link has no `login`");
            at.fault(message, "add `login` and `passcode_file`");
        }
        return;
    };
    let login_shown = plain(login);
    match by_login.get(&**login) {
        None if shows_certificate => {}
        None => {
            let fix = match closest(login, users.iter().map(|user| &*user.login)) {
                Some(meant) => format!("did you mean `{}`?", plain(meant)),
                None => format!("add `{login_shown}` to the `users` of `{name}`"),
            };
            at.fault(format!("agent `{name}` has no user `{login_shown}`, as which this link logs in"), fix);
        }
        Some(_) if link.passcode_file.is_none() && !shows_certificate => {
            let message =
                format!("agent `{name}` wants a passcode of `{login_shown}`, and this link has none");
            at.fault(message, "add a `passcode_file`");
        }
        Some(user) => {
            check_role(at, node, &name, user);
            check_rights(at, &name, user, link_use, queues);
        }
    }
}

/// Reports a node that logs in as a user without `role: node`. The agent would treat it as a plain client. It
/// would ignore the `packetboat-*` headers, and suspect every batch that the node gives back.
fn check_role(at: &Value<'_>, node: &str, agent: &str, user: &User) {
    if user.node.is_some() {
        return;
    }
    let login = plain(&user.login);
    let role = if user.login == node { "`role: node`" } else { &format!("`role: node` and `node: {node}`") };
    let message = format!("`{node}` logs in as user `{login}` of agent `{agent}`, which has no `role: node`");
    at.fault(message, format!("add {role} to `{login}` there"));
}

fn check_rights<'q>(
    at: &Value<'_>,
    agent: &str,
    user: &User,
    link_use: LinkUse,
    queues: impl Iterator<Item = &'q str>,
) {
    let (verb, rights, key) = match link_use {
        LinkUse::Send => ("send to", &user.send, "send"),
        LinkUse::Subscribe => ("subscribe to", &user.subscribe, "subscribe"),
    };
    let rights: HashSet<&str> = rights.iter().map(String::as_str).collect();
    for queue in queues.filter(|queue| !rights.contains(queue)) {
        let (login, queue) = (plain(&user.login), plain(queue));
        let message =
            format!("user `{login}` of agent `{agent}` may not {verb} `{queue}`, as this link would");
        at.fault(message, format!("add the queue to its `{key}` there"));
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::tests::check;

    /// `a` on line 4 has users, `b` on line 5 dials it.
    fn text(users: &str, dial: &str) -> String {
        format!(
            "mesh: m\nqueues: [/queue/b]\nagents:\n  a: {{ host: a, listen: {{ stomp+tls: 0.0.0.0:1 }}, tls: {{ cert: /c, key: /k, \
             client_ca: /ca }}, users: {{ {users} }} }}\n  b: {{ host: b, {dial} }}\n"
        )
    }

    const USERS: &str = "us: { passcode_hash_file: /h, send: [/queue/graphite, /queue/b], subscribe: /queue/b, role: node, node: b }";

    fn check_dial(dial: &str, expected: &str) {
        check(&text(USERS, dial), expected);
    }

    #[test]
    fn a_link_has_a_login_or_a_certificate() {
        let rest = "agent `a` accepts only its `users`, and this link has no `login`; add `login` and `passcode_file`";
        check_dial("forward: { to: a }", &format!("line 5: agents.b.forward.to: {rest}"));
        check_dial("collect: a", &format!("line 5: agents.b.collect: {rest}"));
        let collect = "collect: { from: a, queue: /queue/b, login: us, passcode_file: /p }";
        check(
            &format!("{}consumers: {{ c: {{ from: a, graphite: [g] }} }}", text(USERS, collect)),
            &format!("line 6: consumers.c.from: {rest}"),
        );
        check_dial(
            "forward: { to: a, login: us }",
            "line 5: agents.b.forward.to: agent `a` wants a passcode of `us`, and this link has none; add a `passcode_file`",
        );
        for dial in [
            "forward: { to: a, login: us, passcode_file: /p }",
            "forward: { to: a, tls: { cert: /c, key: /k } }",
            "tls: { cert: /c, key: /k }, forward: { to: a }",
        ] {
            assert!(Topology::parse(&text(USERS, dial)).is_ok(), "{dial}");
        }
    }

    #[test]
    fn a_link_with_an_unknown_login_is_a_fault() {
        check_dial(
            "forward: { to: a, login: u, passcode_file: /p }",
            "line 5: agents.b.forward.to: agent `a` has no user `u`, as which this link logs in; did you mean `us`?",
        );
        check_dial(
            "forward: { to: a, login: zz, passcode_file: /p }",
            "line 5: agents.b.forward.to: agent `a` has no user `zz`, as which this link logs in; add `zz` to the `users` of `a`",
        );
    }

    #[test]
    fn a_link_without_the_rights_that_it_needs_is_a_fault() {
        check_dial(
            "collect: { from: a, login: us, passcode_file: /p }",
            "line 5: agents.b.collect.from: user `us` of agent `a` may not subscribe to `/queue/graphite`, as this link \
             would; add the queue to its `subscribe` there",
        );
        let dial = "collect: { from: a, queue: /queue/b, login: us, passcode_file: /p }";
        assert!(Topology::parse(&text(USERS, dial)).is_ok());
        check(
            &text(
                "us: { passcode_hash_file: /h, send: /queue/graphite, role: node, node: b }",
                "forward: { to: a, login: us, passcode_file: /p }",
            ),
            "line 5: agents.b.forward.to: user `us` of agent `a` may not send to `/queue/b`, as this link would; add the \
             queue to its `send` there",
        );
    }

    #[test]
    fn a_node_logs_in_as_a_node() {
        let check_role = |login, role| {
            let users = format!("{login}: {{ passcode_hash_file: /h, subscribe: /queue/graphite }}");
            let message = format!(
                "line 5: agents.b.collect.from: `b` logs in as user `{login}` of agent `a`, which has no `role: node`; add {role} to \
                 `{login}` there"
            );
            check(
                &text(&users, &format!("collect: {{ from: a, login: {login}, passcode_file: /p }}")),
                &message,
            );
        };
        check_role("b", "`role: node`");
        check_role("us", "`role: node` and `node: b`");
    }
}
