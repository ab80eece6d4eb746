//! Assigns agents and ports to each relay, and generates the topology file.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use topology::first::head;

use super::relay::{Listener, Relay, Step};
use super::{Choices, Draft, Note, quoted, routing};

const HTTP_PORT: usize = 9613;

/// Returns the agent names, each with its relay. The first agent is called `name`. Skips relays without destinations.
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
                own = routing::free_name(&format!("{name}-{}", relay.instance), &mut names);
                draft.check(
                    &first.at,
                    format!("{} needs a separate agent; also start `{own}`", first.address),
                );
            } else if !agents.is_empty() {
                continue;
            }
            agents.push((own, Relay { listeners, ..relay.clone() }));
        }
    }
    agents
}

/// Merges overlapping listeners. An agent accepts UDP on its plaintext TCP port, and a wildcard listener covers the
/// other listeners on the same port.
fn join_listeners(draft: &mut Draft, Relay { listeners, udp, .. }: &mut Relay) {
    for (at, address) in &*udp {
        let lines =
            Vec::from_iter(listeners.iter().filter(|it| it.key == "graphite").filter_map(Listener::socket));
        if !lines.iter().any(|line| collide(*line, *address)) {
            draft.check(
                at,
                format!("the agent also listens for TCP on {address}; make sure that no other program does"),
            );
            listeners.push(Listener::new(at, "graphite", address));
        } else if !lines.contains(address) {
            draft.check(
                at,
                format!("the agent listens for UDP on its TCP address, not on {address}; compare the two"),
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

/// Moves each listener whose port is already `bound`, or is used by a local destination of the relay.
fn free_ports(draft: &mut Draft, relay: &mut Relay, bound: &mut Vec<SocketAddr>) {
    let near = relay.steps.iter().flat_map(Step::targets).flat_map(|target| target.near());
    let near: HashSet<_> = near
        .map(|it| SocketAddr::new(it.host.parse().unwrap_or(Ipv4Addr::LOCALHOST.into()), it.port))
        .collect();
    for listener in &mut relay.listeners {
        let Some(mut socket) = listener.socket() else { continue };
        if near.iter().chain(&*bound).any(|other| collide(socket, *other)) {
            socket.set_port(draft.free_port(socket.port()));
            draft.missing(&listener.at, format!("{} is used by a destination or another listener, so the agent listens on {socket}; point the senders there, or fix the port and convert again", listener.address));
            listener.address = socket.to_string();
        }
        bound.push(socket);
    }
}

/// Groups listeners by agent. An agent supports one listener per protocol, so additional listeners need more agents.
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
    text += &format!("\n# Converted from {program}; see /usr/share/doc/packetboat/docs/switching.md\n");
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

/// Generates the `open`, `tls` and `listen` keys.
fn listen(Relay { listeners, udp, .. }: &Relay, http_port: usize) -> String {
    let mut text = String::new();
    if listeners.iter().filter_map(Listener::socket).any(|socket| !socket.ip().is_loopback()) {
        text += "    # As with the relay, any host that can reach these ports may send metrics.\n    open: true\n";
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
        text += "      stomp: 127.0.0.1:61613 # none of the relay's listeners could be translated\n";
    }
    format!("{text}      http: 127.0.0.1:{http_port} # web UI, `packetboat status` and Prometheus metrics\n")
}
