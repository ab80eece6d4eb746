//! Finds the clients that lose or gain access through a change. Clients are not part of the topology, so validation
//! cannot detect this.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use super::change::TopologyChangeEffect::{Note, Refuse};
use super::change::{NodeChangeRecorder, tightened_limit};
use crate::model::{
    Agent, ClientLimits, ListenProtocol, ListenSettings, ListenerScheme, Mesh, NodeSettingsRef, User,
};
use crate::text::pluralize;

pub(super) fn report_removed_queues(effects: &mut NodeChangeRecorder<'_>, old: &Mesh, new: &Mesh) {
    let new_queues: HashSet<&str> = new.queues.iter().map(|queue| &*queue.name).collect();
    for queue in old.queues.iter().filter(|queue| !new_queues.contains(&*queue.name)) {
        effects.add(Refuse, format!("agents reject STOMP clients that still send to {}", queue.name));
    }
}

/// Compares the users of an agent, and the limits on its clients.
pub(super) fn report_client_access_changes(effects: &mut NodeChangeRecorder<'_>, old: &Agent, new: &Agent) {
    report_user_access_changes(effects, &old.users, &new.users);

    if old.serve && !new.serve {
        effects.add(Refuse, "rejects subscribers");
    }

    report_tighter_client_limits(effects, old.limits, new.limits);
}

fn report_tighter_client_limits(effects: &mut NodeChangeRecorder<'_>, old: ClientLimits, new: ClientLimits) {
    if new.connections < old.connections {
        effects.add(
            Refuse,
            format!(
                "accepts at most {} {} per listener",
                new.connections,
                pluralize(new.connections, "connection", "connections")
            ),
        );
    }

    // Without an explicit limit, a remote client gets a quarter of the connections.
    let default_limit = new.connections / 4;
    if let Some(limit) = tightened_limit(old.connections_per_client, new.connections_per_client) {
        effects.add(
            Refuse,
            format!("accepts at most {limit} {} per client", pluralize(limit, "connection", "connections")),
        );
    } else if new.connections_per_client.is_none()
        && old
            .connections_per_client
            .is_some_and(|old_limit| old_limit > default_limit)
    {
        effects.add(
            Refuse,
            format!(
                "accepts at most {default_limit} {} per remote client",
                pluralize(default_limit, "connection", "connections")
            ),
        );
    }

    if let Some(limit) = tightened_limit(old.lines_per_second, new.lines_per_second) {
        effects.add(Refuse, format!("throttles clients that send more than {limit} lines per second"));
    }
    if let Some(limit) = tightened_limit(old.series_per_client, new.series_per_client) {
        effects.add(Refuse, format!("rejects new series from clients that have {limit} series"));
    }
}

pub(super) fn report_listener_changes(
    effects: &mut NodeChangeRecorder<'_>,
    old: NodeSettingsRef<'_>,
    new: NodeSettingsRef<'_>,
) {
    for &(key, address) in &old.listen.ports {
        if !is_covered_by_listener(key, address, new.listen) {
            effects.add(Refuse, format!("clients of `{key}` at {address} must use a different address"));
        }
    }

    if new.listen.is_udp_disabled && old.listen.ports.iter().any(|&(key, _)| old.listen.has_udp(key)) {
        effects.add(Refuse, "no longer accepts UDP");
    }

    if let Some(path) = &old.listen.unix
        && old.listen.unix != new.listen.unix
    {
        effects.add(Refuse, format!("clients of `unix` at {} must use a different address", path.display()));
    }

    for &(key, address) in &new.listen.ports {
        let is_public = !address.ip().to_canonical().is_loopback();
        if is_public && !is_covered_by_listener(key, address, old.listen) {
            let text = format!("other hosts can reach `{key}` at {address} if the firewall allows it");
            effects.add(Note, text);
        }
    }

    if let Some(old_tls) = old.tls
        && let Some(new_tls) = new.tls
        && old_tls.client_ca != new_tls.client_ca
    {
        match &new_tls.client_ca {
            Some(ca) => {
                effects.add(Refuse, format!("only accepts client certificates signed by {}", ca.display()));
            }
            None => effects.add(Note, "no longer requests client certificates"),
        }
    }
}

/// Whether one of `listeners` accepts the connections that a listener for `key` at `address` would.
fn is_covered_by_listener(key: ListenerScheme, address: SocketAddr, listeners: &ListenSettings) -> bool {
    listeners.addresses_for_scheme(key).any(|listener| {
        // The IPv6 wildcard also covers IPv4.
        let is_wildcard_match = listener.ip().is_unspecified() && (listener.is_ipv6() || address.is_ipv4());
        listener.port() == address.port() && (is_wildcard_match || listener.ip() == address.ip())
    })
}

fn report_user_access_changes(effects: &mut NodeChangeRecorder<'_>, old: &[User], new: &[User]) {
    if old.is_empty() && !new.is_empty() {
        effects.add(
            Refuse,
            format!("rejects {} clients without a login", ListenProtocol::list_login_protocols()),
        );
        return;
    }
    if new.is_empty() && !old.is_empty() {
        effects.add(Note, "no longer has `users`, so every client has full access");
        return;
    }

    let new_users: HashMap<_, _> = new.iter().map(|user| (&user.login, user)).collect();
    for user in old {
        report_lost_access(effects, user, new_users.get(&user.login).copied());
    }
}

/// Reports the access that a user loses.
fn report_lost_access(effects: &mut NodeChangeRecorder<'_>, old: &User, new: Option<&User>) {
    let mut report = |loss: &str| effects.add(Refuse, format!("the user `{}` {loss}", old.login));
    let Some(new) = new else {
        report("is removed");
        return;
    };

    if old.passcode.is_some() && old.passcode != new.passcode {
        report("may be unable to log in with its old passcode");
    }
    if let Some(name) = &old.certificate
        && old.certificate != new.certificate
    {
        report(&format!("can no longer log in with the certificate for {name}"));
    }

    for queue in old.send.iter().filter(|queue| !new.send.contains(queue)) {
        report(&format!("may no longer send to {queue}"));
    }
    for queue in old.subscribe.iter().filter(|queue| !new.subscribe.contains(queue)) {
        report(&format!("may no longer subscribe to {queue}"));
    }

    // A user without prefixes may send any name.
    if new.prefixes.is_empty() {
        return;
    }
    let is_still_allowed =
        |old_prefix: &String| new.prefixes.iter().any(|prefix| old_prefix.starts_with(prefix));
    if old.prefixes.is_empty() || !old.prefixes.iter().all(is_still_allowed) {
        report(&format!("may send only {}*; its other lines become dead letters", new.prefixes.join("*, ")));
    }
}
