//! Finds the clients that lose or gain access through a change. Clients are not part of the topology, so validation
//! cannot detect this.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use super::change::Effect::{Note, Refuse};
use super::change::{Effects, tighter};
use crate::model::{Agent, Listen, ListenKey, Mesh, Node, Protocol, User};

pub(super) fn queues(effects: &mut Effects<'_>, old: &Mesh, new: &Mesh) {
    let staying: HashSet<&str> = new.queues.iter().map(|queue| &*queue.name).collect();
    for queue in old.queues.iter().filter(|queue| !staying.contains(&*queue.name)) {
        effects.add(Refuse, format!("agents reject STOMP clients that still send to {}", queue.name));
    }
}

/// Compares the users of an agent, and the limits on its clients.
pub(super) fn compare(effects: &mut Effects<'_>, before: &Agent, now: &Agent) {
    users(effects, &before.users, &now.users);
    if before.serve && !now.serve {
        effects.add(Refuse, "rejects subscribers");
    }
    let [old, new] = [before.limits, now.limits];
    if new.connections < old.connections {
        effects.add(Refuse, format!("accepts at most {} connections per listener", new.connections));
    }
    let quarter = new.connections / 4;
    if let Some(most) = tighter(old.connections_per_client, new.connections_per_client) {
        effects.add(Refuse, format!("accepts at most {most} connections per client"));
    } else if new.connections_per_client.is_none() && old.connections_per_client > Some(quarter) {
        effects.add(Refuse, format!("accepts at most {quarter} connections per remote client"));
    }
    if let Some(most) = tighter(old.lines_per_second, new.lines_per_second) {
        effects.add(Refuse, format!("throttles clients that send more than {most} lines per second"));
    }
    if let Some(most) = tighter(old.series_per_client, new.series_per_client) {
        effects.add(Refuse, format!("rejects new series from clients that have {most} series"));
    }
}

pub(super) fn listeners(effects: &mut Effects<'_>, old: Node<'_>, new: Node<'_>) {
    let [before, now] = [old.listen, new.listen];
    for (key, address) in before.ports.iter().filter(|&listener| !is_covered(listener, now)) {
        effects.add(Refuse, format!("clients of `{key}` at {address} must use a different address"));
    }
    if now.lacks_udp && before.ports.iter().any(|&(key, _)| before.has_udp(key)) {
        effects.add(Refuse, "no longer accepts UDP");
    }
    if let Some(path) = before.unix.as_ref().filter(|_| before.unix != now.unix) {
        effects.add(Refuse, format!("clients of `unix` at {} must use a different address", path.display()));
    }
    let public = now.ports.iter().filter(|(_, address)| !address.ip().to_canonical().is_loopback());
    for (key, address) in public.filter(|&listener| !is_covered(listener, before)) {
        effects.add(Note, format!("other hosts can reach `{key}` at {address} if the firewall allows it"));
    }
    let (Some(old_tls), Some(new_tls)) = (old.tls, new.tls) else { return };
    match &new_tls.client_ca {
        ca if *ca == old_tls.client_ca => {}
        Some(ca) => {
            effects.add(Refuse, format!("only accepts client certificates signed by {}", ca.display()))
        }
        None => effects.add(Note, "no longer requests client certificates"),
    }
}

/// Whether a listener in `others` accepts the connections that the given listener would.
fn is_covered((key, address): &(ListenKey, SocketAddr), others: &Listen) -> bool {
    others.at(*key).any(|other| {
        let has_all = other.ip().is_unspecified() && (other.is_ipv6() || address.is_ipv4());
        other.port() == address.port() && (has_all || other.ip() == address.ip())
    })
}

fn users(effects: &mut Effects<'_>, before: &[User], now: &[User]) {
    if before.is_empty() && !now.is_empty() {
        return effects.add(Refuse, format!("rejects {} clients without a login", Protocol::with_logins()));
    }
    if now.is_empty() && !before.is_empty() {
        return effects.add(Note, "no longer has `users`, so every client has full access");
    }
    let staying: HashMap<&str, &User> = now.iter().map(|user| (&*user.login, user)).collect();
    for user in before {
        let loses = |loss: &str| effects.add(Refuse, format!("the user `{}` {loss}", user.login));
        losses(user, staying.get(&*user.login).copied(), loses);
    }
}

/// Reports the access that a user loses.
fn losses(before: &User, now: Option<&User>, mut loses: impl FnMut(&str)) {
    let Some(now) = now else { return loses("is removed") };
    if before.passcode.is_some() && before.passcode != now.passcode {
        loses("may be unable to log in with its old passcode");
    }
    if let Some(name) = before.certificate.as_ref().filter(|_| before.certificate != now.certificate) {
        loses(&format!("can no longer log in with the certificate for {name}"));
    }
    let permissions =
        [("send to", &before.send, &now.send), ("subscribe to", &before.subscribe, &now.subscribe)];
    for (verb, old, new) in permissions {
        for queue in old.iter().filter(|queue| !new.contains(queue)) {
            loses(&format!("may no longer {verb} {queue}"));
        }
    }
    let is_allowed = |old: &String| now.prefixes.iter().any(|prefix| old.starts_with(prefix));
    if !now.prefixes.is_empty() && (before.prefixes.is_empty() || !before.prefixes.iter().all(is_allowed)) {
        loses(&format!("may send only {}*; its other lines become dead letters", now.prefixes.join("*, ")));
    }
}
