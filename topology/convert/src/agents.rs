//! Assigns agents and ports to each relay, and generates the topology file.

use std::collections::HashSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use topology::starter::render_file_header;
use topology::text::quote_yaml;

use super::aggregation::AgentStages;
use super::relay::{ParsedRelayConfig, RelayListener, RelayRoutingStep};
use super::{RelayConversionDraft, RelayConversionNote, RelayConversionOptions, routing};

const FIRST_HTTP_PORT: usize = 9613;

/// Returns the agent names, each with its relay. The first agent is called `name`. Skips relays without destinations.
pub(super) fn split_relays_into_agents(
    draft: &mut RelayConversionDraft,
    mut relays: Vec<ParsedRelayConfig>,
    name: &str,
) -> Vec<(String, ParsedRelayConfig)> {
    relays.retain(|relay| relay.steps.iter().any(|step| !step.targets().is_empty()));
    let sockets = relays
        .iter()
        .flat_map(|relay| &relay.listeners)
        .filter_map(RelayListener::socket_address);
    draft.used_ports.extend(sockets.map(|socket| socket.port()));

    let mut agents = Vec::new();
    let mut used_names = HashSet::from([name.to_owned()]);
    let mut bound_sockets = Vec::new();
    for mut relay in relays {
        merge_listeners(draft, &mut relay);
        reassign_conflicting_ports(draft, &mut relay, &mut bound_sockets);

        let listener_groups = group_listeners_by_agent(&relay.listeners);
        if listener_groups.len() > 1
            && let Some(aggregate) = relay.aggregates().next()
        {
            draft.note_untranslated(
                &aggregate.location,
                "the listeners need several agents, whose partial results would overwrite each other; send all \
                 inputs of a result to the same agent",
            );
        }

        for listeners in listener_groups {
            let agent_name = if agents.is_empty() {
                name.to_owned()
            } else {
                let Some(listener) = listeners.first() else { continue };
                let extra_name =
                    routing::reserve_unique_name(&format!("{name}-{}", relay.instance), &mut used_names);
                draft.note_for_review(
                    &listener.location,
                    format!("{} needs a separate agent; also start `{extra_name}`", listener.address),
                );
                extra_name
            };
            agents.push((agent_name, ParsedRelayConfig { listeners, ..relay.clone() }));
        }
    }
    agents
}

/// Merges overlapping listeners. An agent accepts UDP on its plaintext TCP port, and a wildcard listener covers the
/// other listeners on the same port.
fn merge_listeners(draft: &mut RelayConversionDraft, relay: &mut ParsedRelayConfig) {
    let listeners = &mut relay.listeners;
    for (location, address) in &relay.udp_addresses {
        let tcp_sockets: Vec<_> = listeners
            .iter()
            .filter(|listener| listener.key == "graphite")
            .filter_map(RelayListener::socket_address)
            .collect();

        if !tcp_sockets.iter().any(|socket| sockets_overlap(*socket, *address)) {
            draft.note_for_review(
                location,
                format!("the agent also listens for TCP on {address}; make sure that no other program does"),
            );
            listeners.push(RelayListener::new(location, "graphite", address));
        } else if !tcp_sockets.contains(address) {
            draft.note_for_review(
                location,
                format!("the agent listens for UDP on its TCP address, not on {address}; compare the two"),
            );
        }
    }

    // Sort the wildcard addresses first, IPv6 before IPv4, so that they replace the listeners that they cover.
    let mut candidates = std::mem::take(listeners);
    candidates.sort_by_key(|listener| {
        (!listener.address.starts_with("[::]:"), !listener.address.starts_with("0.0.0.0:"))
    });
    for candidate in candidates {
        if !listeners
            .iter()
            .any(|listener| listeners_overlap(listener, &candidate))
        {
            listeners.push(candidate);
        }
    }
}

fn listeners_overlap(one: &RelayListener, other: &RelayListener) -> bool {
    if one.key != other.key {
        return false;
    }

    match (one.socket_address(), other.socket_address()) {
        (Some(one), Some(other)) => sockets_overlap(one, other),
        _ => one.address == other.address,
    }
}

fn sockets_overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let covers = |one: IpAddr, other: IpAddr| {
        one == other || (one.is_unspecified() && (one.is_ipv6() || other.is_ipv4()))
    };
    one.port() == other.port() && (covers(one.ip(), other.ip()) || covers(other.ip(), one.ip()))
}

/// Moves each listener whose port is already in `bound_sockets`, or is used by a local destination of the relay.
fn reassign_conflicting_ports(
    draft: &mut RelayConversionDraft,
    relay: &mut ParsedRelayConfig,
    bound_sockets: &mut Vec<SocketAddr>,
) {
    let mut local_destinations = HashSet::new();
    for target in relay.steps.iter().flat_map(RelayRoutingStep::targets) {
        for endpoint in target.loopback_endpoints() {
            let ip = endpoint.host.parse().unwrap_or(Ipv4Addr::LOCALHOST.into());
            local_destinations.insert(SocketAddr::new(ip, endpoint.port));
        }
    }

    for listener in &mut relay.listeners {
        let Some(mut socket) = listener.socket_address() else {
            continue;
        };
        let is_in_use = local_destinations
            .iter()
            .chain(&*bound_sockets)
            .any(|other| sockets_overlap(socket, *other));
        if is_in_use {
            socket.set_port(draft.reserve_free_port(socket.port()));
            draft.note_untranslated(
                &listener.location,
                format!(
                    "{} is used by a destination or another listener, so the agent listens on {socket}; \
                     point the senders there, or fix the port and convert again",
                    listener.address
                ),
            );
            listener.address = socket.to_string();
        }
        bound_sockets.push(socket);
    }
}

/// Groups listeners by agent. An agent supports one listener per protocol, so additional listeners need more agents.
fn group_listeners_by_agent(listeners: &[RelayListener]) -> Vec<Vec<RelayListener>> {
    let mut groups = vec![Vec::<RelayListener>::new()];
    for listener in listeners {
        match groups
            .iter_mut()
            .find(|group| group.iter().all(|other| other.key != listener.key))
        {
            Some(group) => group.push(listener.clone()),
            None => groups.push(vec![listener.clone()]),
        }
    }
    groups
}

/// Generates the start of the topology file.
pub(super) fn format_header(
    relay_name: &str,
    notes: &[RelayConversionNote],
    options: RelayConversionOptions<'_>,
) -> String {
    let mut text = render_file_header(options.mesh);
    text +=
        &format!("\n# Converted from {relay_name}; see /usr/share/doc/packetboat/docs/reference/rules.md\n");
    for note in notes {
        text += &format!("# {note}\n");
    }
    text
}

/// Generates the `agents` key.
pub(super) fn format_agents(
    draft: &mut RelayConversionDraft,
    agents: &[(String, ParsedRelayConfig)],
    options: RelayConversionOptions<'_>,
) -> String {
    let mut text = "agents:\n".to_owned();
    for (index, (name, relay)) in agents.iter().enumerate() {
        let spool_dir = if index == 0 {
            options.spool_dir.to_owned()
        } else {
            options.spool_dir.with_file_name(name)
        };
        text += &format!("  {}:\n{}", quote_yaml(name), format_listeners(relay, FIRST_HTTP_PORT + index));
        text += &format!("    spool:\n      dir: {}\n", quote_yaml(&spool_dir.to_string_lossy()));
        text += &routing::format_rules_and_links(relay, &AgentStages::plan(draft, relay));
    }
    text
}

/// Generates the `open`, `tls` and `listen` keys.
fn format_listeners(relay: &ParsedRelayConfig, http_port: usize) -> String {
    let listeners = &relay.listeners;
    let mut text = String::new();

    if listeners
        .iter()
        .filter_map(RelayListener::socket_address)
        .any(|socket| !socket.ip().is_loopback())
    {
        text += "    # As with the relay, any host that can reach these ports may send metrics.\n    open: true\n";
    }
    for keys in listeners.iter().filter_map(|listener| listener.tls_keys.as_ref()) {
        text += &format!("    tls: {{ {keys} }}\n");
    }

    text += "    listen:\n";
    for listener in listeners {
        text += &format!("      {}: {}\n", listener.key, quote_yaml(&listener.address));
        let has_udp = |socket| {
            relay
                .udp_addresses
                .iter()
                .any(|(_, other)| sockets_overlap(socket, *other))
        };
        if listener.key == "graphite" && !listener.socket_address().is_some_and(has_udp) {
            text += "      udp: false\n";
        }
    }

    if listeners.is_empty() {
        text += "      stomp: 127.0.0.1:61613 # none of the relay's listeners could be translated\n";
    }
    format!("{text}      http: 127.0.0.1:{http_port} # web UI, `packetboat status` and Prometheus metrics\n")
}
