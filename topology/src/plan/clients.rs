//! Finds the clients that a change locks out or lets in. The topology does not know them, so its checks cannot.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use super::change::Effect::{Note, Refuse};
use super::change::{Effects, tighter};
use crate::model::{Agent, Listen, ListenKey, Mesh, Node, Protocol, User};

pub(super) fn queues(effects: &mut Effects<'_>, old: &Mesh, new: &Mesh) {
    let staying: HashSet<&str> = new.queues.iter().map(|queue| &*queue.name).collect();
    for queue in old.queues.iter().filter(|queue| !staying.contains(&*queue.name)) {
        effects.add(Refuse, format!("agents refuse STOMP clients that still send to {}", queue.name));
    }
}

/// Compares the users of an agent, and the limits on its clients.
pub(super) fn compare(effects: &mut Effects<'_>, before: &Agent, now: &Agent) {
    users(effects, &before.users, &now.users);
    if before.serve && !now.serve {
        effects.add(Refuse, "refuses subscribers");
    }
    let [old, new] = [before.limits, now.limits];
    if new.connections < old.connections {
        effects.add(Refuse, format!("takes at most {} connections on a listener", new.connections));
    }
    let quarter = new.connections / 4;
    if let Some(most) = tighter(old.connections_per_client, new.connections_per_client) {
        effects.add(Refuse, format!("takes at most {most} connections of a client"));
    } else if new.connections_per_client.is_none() && old.connections_per_client > Some(quarter) {
        effects.add(Refuse, format!("takes at most {quarter} connections of a client on another host"));
    }
    if let Some(most) = tighter(old.lines_per_second, new.lines_per_second) {
        effects.add(Refuse, format!("lets a client wait that sends more than {most} lines a second"));
    }
    if let Some(most) = tighter(old.series_per_client, new.series_per_client) {
        effects.add(Refuse, format!("refuses new series of a client that has {most}"));
    }
}

pub(super) fn listeners(effects: &mut Effects<'_>, old: Node<'_>, new: Node<'_>) {
    let [before, now] = [old.listen, new.listen];
    for (key, address) in before.ports.iter().filter(|&listener| !is_covered(listener, now)) {
        effects.add(Refuse, format!("clients of `{key}` at {address} need another address"));
    }
    if now.lacks_udp && before.ports.iter().any(|&(key, _)| before.has_udp(key)) {
        effects.add(Refuse, "takes no UDP any more");
    }
    if let Some(path) = before.unix.as_ref().filter(|_| before.unix != now.unix) {
        effects.add(Refuse, format!("clients of `unix` at {} need another address", path.display()));
    }
    let public = now.ports.iter().filter(|(_, address)| !address.ip().to_canonical().is_loopback());
    for (key, address) in public.filter(|&listener| !is_covered(listener, before)) {
        effects.add(Note, format!("other hosts can reach `{key}` at {address}, if the firewall lets them"));
    }
    let (Some(old_tls), Some(new_tls)) = (old.tls, new.tls) else { return };
    match &new_tls.client_ca {
        ca if *ca == old_tls.client_ca => {}
        Some(ca) => effects.add(Refuse, format!("takes only client certificates of {}", ca.display())),
        None => effects.add(Note, "asks no client for a certificate any more"),
    }
}

/// Whether one of `others` takes the connections of `listener`.
fn is_covered((key, address): &(ListenKey, SocketAddr), others: &Listen) -> bool {
    others.at(*key).any(|other| {
        let has_all = other.ip().is_unspecified() && (other.is_ipv6() || address.is_ipv4());
        other.port() == address.port() && (has_all || other.ip() == address.ip())
    })
}

fn users(effects: &mut Effects<'_>, before: &[User], now: &[User]) {
    if before.is_empty() && !now.is_empty() {
        return effects
            .add(Refuse, format!("refuses clients of {} without a login", Protocol::with_logins()));
    }
    if now.is_empty() && !before.is_empty() {
        return effects.add(Note, "has no `users` any more, so every login may do everything");
    }
    let staying: HashMap<&str, &User> = now.iter().map(|user| (&*user.login, user)).collect();
    for user in before {
        let loses = |loss: &str| effects.add(Refuse, format!("the user `{}` {loss}", user.login));
        losses(user, staying.get(&*user.login).copied(), loses);
    }
}

/// Tells the things that a user can no longer do.
fn losses(before: &User, now: Option<&User>, mut loses: impl FnMut(&str)) {
    let Some(now) = now else { return loses("is gone") };
    if before.passcode.is_some() && before.passcode != now.passcode {
        loses("may no longer get in with its old passcode");
    }
    if let Some(name) = before.certificate.as_ref().filter(|_| before.certificate != now.certificate) {
        loses(&format!("no longer gets in with the certificate of {name}"));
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
