//! Finds the clients that a change locks out or lets in. The topology does not know them, so its checks cannot.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;

use super::limits::tighter;
use super::{ALL, Changes, Effect};
use crate::model::{Agent, Listen, ListenKey, Mesh, Node, Protocol, User};

impl Changes {
    pub(super) fn queues(&mut self, old: &Mesh, new: &Mesh) {
        let staying: HashSet<&str> = new.queues.iter().map(|queue| &*queue.name).collect();
        for queue in old.queues.iter().filter(|queue| !staying.contains(&*queue.name)) {
            self.add(
                Effect::Refuse,
                ALL,
                format!("agents refuse STOMP clients that still send to {}", queue.name),
            );
        }
    }

    pub(super) fn clients(&mut self, before: &Agent, now: &Agent) {
        let name = &now.name;
        self.users(before, now);
        if before.serve && !now.serve {
            self.add(Effect::Refuse, name, "refuses subscribers");
        }
        let [old, new] = [before.limits, now.limits];
        if new.connections < old.connections {
            self.add(
                Effect::Refuse,
                name,
                format!("takes at most {} connections on a listener", new.connections),
            );
        }
        match (old.connections_per_client, new.connections_per_client) {
            (Some(most), None) if most > new.connections / 4 => {
                let text =
                    format!("takes at most {} connections of a client on another host", new.connections / 4);
                self.add(Effect::Refuse, name, text);
            }
            (old, new) => tighter(old, new).into_iter().for_each(|most| {
                self.add(Effect::Refuse, name, format!("takes at most {most} connections of a client"));
            }),
        }
        if let Some(most) = tighter(old.lines_per_second, new.lines_per_second) {
            self.add(
                Effect::Refuse,
                name,
                format!("lets a client wait that sends more than {most} lines a second"),
            );
        }
    }

    pub(super) fn listeners(&mut self, old: Node<'_>, new: Node<'_>) {
        let Node { name, listen: now, .. } = new;
        let before = old.listen;
        for (key, address) in before.ports.iter().filter(|&listener| !is_covered(listener, now)) {
            self.add(Effect::Refuse, name, format!("clients of `{key}` at {address} need another address"));
        }
        if let Some(path) = before.unix.as_ref().filter(|_| before.unix != now.unix) {
            self.add(
                Effect::Refuse,
                name,
                format!("clients of `unix` at {} need another address", path.display()),
            );
        }
        let is_public = |(_, address): &(_, &SocketAddr)| !address.ip().to_canonical().is_loopback();
        for (key, address) in
            now.ports.iter().filter(is_public).filter(|&listener| !is_covered(listener, before))
        {
            self.add(
                Effect::Note,
                name,
                format!("other hosts can reach `{key}` at {address}, if the firewall lets them"),
            );
        }
        let (Some(old_tls), Some(new_tls)) = (old.tls, new.tls) else { return };
        match &new_tls.client_ca {
            ca if *ca == old_tls.client_ca => {}
            Some(ca) => {
                self.add(Effect::Refuse, name, format!("takes only client certificates of {}", ca.display()))
            }
            None => self.add(Effect::Note, name, "asks no client for a certificate any more"),
        }
    }

    fn users(&mut self, before: &Agent, now: &Agent) {
        let name = &now.name;
        match (before.users.is_empty(), now.users.is_empty()) {
            (true, false) => {
                return self.add(
                    Effect::Refuse,
                    name,
                    format!("refuses clients of {} without a login", Protocol::with_logins()),
                );
            }
            (false, true) => {
                return self.add(
                    Effect::Note,
                    name,
                    "has no `users` any more, so every login may do everything",
                );
            }
            _ => {}
        }
        let staying: HashMap<&str, &User> = now.users.iter().map(|user| (&*user.login, user)).collect();
        for user in &before.users {
            let losses =
                staying.get(&*user.login).map_or_else(|| vec!["is gone".to_owned()], |now| losses(user, now));
            losses
                .iter()
                .for_each(|loss| self.add(Effect::Refuse, name, format!("the user `{}` {loss}", user.login)));
        }
    }
}

/// Whether one of `others` takes the connections of `listener`.
fn is_covered((key, address): (&ListenKey, &SocketAddr), others: &Listen) -> bool {
    others.ports.get(key).is_some_and(|other| {
        let has_all = other.ip().is_unspecified() && (other.is_ipv6() || address.is_ipv4());
        other.port() == address.port() && (has_all || other.ip() == address.ip())
    })
}

/// The things that a user can no longer do.
fn losses(before: &User, now: &User) -> Vec<String> {
    let mut losses = Vec::new();
    if before.passcode.is_some() && before.passcode != now.passcode {
        losses.push("may no longer get in with its old passcode".to_owned());
    }
    if let Some(name) = before.certificate.as_ref().filter(|_| before.certificate != now.certificate) {
        losses.push(format!("no longer gets in with the certificate of {name}"));
    }
    for (verb, old, new) in
        [("send to", &before.send, &now.send), ("subscribe to", &before.subscribe, &now.subscribe)]
    {
        losses.extend(
            old.iter()
                .filter(|queue| !new.contains(queue))
                .map(|queue| format!("may no longer {verb} {queue}")),
        );
    }
    let is_allowed = |old: &String| now.prefixes.iter().any(|prefix| old.starts_with(prefix));
    if !now.prefixes.is_empty() && (before.prefixes.is_empty() || !before.prefixes.iter().all(is_allowed)) {
        losses.push(format!(
            "may send only {}*; its other lines become dead letters",
            now.prefixes.join("*, ")
        ));
    }
    losses
}
