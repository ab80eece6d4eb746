//! Gives each relay an agent with its ports, and writes the topology.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use super::relay::{Listener, Relay, Step};
use super::{Choices, Draft, Note, quoted, routing};
use crate::first::head;

const HTTP_PORT: usize = 9613;

/// The names of the agents, each with its relay. The first has this `name`. A relay that sends nothing gets none.
pub(super) fn for_relays(draft: &mut Draft, mut relays: Vec<Relay>, name: &str) -> Vec<(String, Relay)> {
    relays.retain(|relay| relay.steps.iter().any(|step| !step.targets().is_empty()));
    let sockets = relays.iter().flat_map(|relay| &relay.listeners).filter_map(Listener::socket);
    draft.taken_ports.extend(sockets.map(|socket| socket.port()));
    let (mut agents, mut names, mut bound) = (Vec::new(), HashSet::from([name.to_owned()]), Vec::new());
    for mut relay in relays {
        join_listeners(draft, &mut relay);
        free_ports(draft, &mut relay, &mut bound);
        for listeners in one_of_each_kind(&relay.listeners) {
            let mut own = name.to_owned();
            if let Some(first) = listeners.first().filter(|_| !agents.is_empty()) {
                own = free_name(&format!("{name}-{}", relay.instance), &mut names);
                draft.check(
                    &first.at,
                    format!("{} has an agent of its own; also start `{own}`", first.address),
                );
            } else if !agents.is_empty() {
                continue;
            }
            agents.push((own, Relay { listeners, ..relay.clone() }));
        }
    }
    agents
}

/// An agent takes UDP on its line port. A listener on every address serves for the others of its port.
fn join_listeners(draft: &mut Draft, Relay { listeners, udp, .. }: &mut Relay) {
    for (at, address) in &*udp {
        let lines =
            Vec::from_iter(listeners.iter().filter(|it| it.key == "graphite").filter_map(Listener::socket));
        if !lines.iter().any(|line| collide(*line, *address)) {
            draft.check(
                at,
                format!("the agent also takes TCP at {address}; make sure that no other program does"),
            );
            listeners.push(Listener::new(at, "graphite", address));
        } else if !lines.contains(address) {
            draft.check(
                at,
                format!("the agent takes UDP at the address for TCP, and not at {address}; compare them"),
            );
        }
    }
    let mut all = std::mem::take(listeners);
    all.sort_by_key(|it| (!it.address.starts_with("[::]:"), !it.address.starts_with("0.0.0.0:")));
    for listener in all {
        let serves = |other: &Listener| {
            let sockets = other.socket().zip(listener.socket());
            other.key == listener.key
                && sockets.map_or(other.address == listener.address, |(one, other)| collide(one, other))
        };
        if !listeners.iter().any(serves) {
            listeners.push(listener);
        }
    }
}

fn collide(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |one: IpAddr, other: IpAddr| {
        one == other || (one.is_unspecified() && (one.is_ipv6() || other.is_ipv4()))
    };
    one.port() == other.port() && (covers(one.ip(), other.ip()) || covers(other.ip(), one.ip()))
}

/// Moves each listener whose port is `bound` already, or is one that the relay sends to.
fn free_ports(draft: &mut Draft, relay: &mut Relay, bound: &mut Vec<SocketAddr>) {
    let near = relay.steps.iter().flat_map(Step::targets).flat_map(|target| target.near());
    let near: HashSet<_> = near
        .map(|it| SocketAddr::new(it.host.parse().unwrap_or(Ipv4Addr::LOCALHOST.into()), it.port))
        .collect();
    for listener in &mut relay.listeners {
        let Some(mut socket) = listener.socket() else { continue };
        if near.iter().chain(&*bound).any(|other| collide(socket, *other)) {
            socket.set_port(draft.free_port(socket.port()));
            draft.missing(&listener.at, format!("a destination or another listener has {}, so the agent takes {socket}; move the senders there, or mend the port and convert again", listener.address));
            listener.address = socket.to_string();
        }
        bound.push(socket);
    }
}

/// An agent has one listener of each kind, so further ones need further agents.
fn one_of_each_kind(listeners: &[Listener]) -> Vec<Vec<Listener>> {
    let mut groups = vec![Vec::<Listener>::new()];
    for listener in listeners {
        match groups.iter_mut().find(|group| group.iter().all(|other| other.key != listener.key)) {
            Some(group) => group.push(listener.clone()),
            None => groups.push(vec![listener.clone()]),
        }
    }
    groups
}

pub(super) fn text(
    agents: &[(String, Relay)],
    program: &str,
    notes: &[Note],
    choices: Choices<'_>,
) -> String {
    let mut text = head(choices.mesh);
    text += &format!("\n# Converted from {program}; see /usr/share/doc/packetboat/docs/clusters.md\n");
    text.extend(notes.iter().map(|note| format!("# {note}\n")));
    text += "agents:\n";
    for (number, (name, relay)) in agents.iter().enumerate() {
        let dir =
            if number == 0 { choices.spool_dir.to_owned() } else { choices.spool_dir.with_file_name(name) };
        text += &format!("  {}:\n{}", quoted(name), listen(relay, HTTP_PORT + number));
        text += &format!("    spool:\n      dir: {}\n", quoted(&dir.to_string_lossy()));
        text += &routing::text(relay);
    }
    text
}

/// The keys `open`, `tls` and `listen`.
fn listen(Relay { listeners, udp, .. }: &Relay, http_port: usize) -> String {
    let mut text = String::new();
    if listeners.iter().filter_map(Listener::socket).any(|socket| !socket.ip().is_loopback()) {
        text += "    # Every host that reaches these ports may send, as to the relay.\n    open: true\n";
    }
    text.extend(listeners.iter().flat_map(|it| &it.tls).map(|keys| format!("    tls: {{ {keys} }}\n")));
    text += "    listen:\n";
    for listener in listeners {
        text += &format!("      {}: {}\n", listener.key, quoted(&listener.address));
        let has_udp = |socket| udp.iter().any(|(_, other)| collide(socket, *other));
        if listener.key == "graphite" && !listener.socket().is_some_and(has_udp) {
            text += "      udp: false\n";
        }
    }
    if listeners.is_empty() {
        text += "      stomp: 127.0.0.1:61613 # no listener of the relay has a translation\n";
    }
    format!(
        "{text}      http: 127.0.0.1:{http_port} # the page for browsers, `packetboat status` and Prometheus\n"
    )
}

/// Takes a valid name that is not `taken` yet.
pub(super) fn free_name(proposal: &str, taken: &mut HashSet<String>) -> String {
    let fit = proposal.replace(|char: char| !char.is_ascii_alphanumeric() && char != '_', "-");
    let fit: String = fit.trim_matches(['-', '_']).chars().take(56).collect();
    let fit = if fit.is_empty() { "graphite".to_owned() } else { fit };
    let numbered = (2..).map(|number| format!("{fit}-{number}"));
    std::iter::once(fit.clone()).chain(numbered).find(|name| taken.insert(name.clone())).unwrap_or_default()
}
