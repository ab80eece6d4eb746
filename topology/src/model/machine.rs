//! Determines which nodes run on the same machine and therefore share ports and directories.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use super::{Endpoint, ListenProtocol, NodeSettingsRef};

/// A machine, as the topology describes it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum DeclaredMachine {
    /// The machine of all nodes that have no `host`, or a loopback one.
    Unnamed,
    /// A machine with a name, in lower case.
    Named(String),
}

impl DeclaredMachine {
    /// The machine that a node with this `host` runs on.
    pub(crate) fn from_host(host: Option<&str>) -> DeclaredMachine {
        match host {
            Some(host) if !is_loopback(host) => {
                DeclaredMachine::Named(host.trim_end_matches('.').to_ascii_lowercase())
            }
            _ => DeclaredMachine::Unnamed,
        }
    }
}

/// Whether `host` is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// The listener at which `client` reaches `server`, or the fix if there is none.
pub(crate) fn find_reachable_status_address(
    client: NodeSettingsRef<'_>,
    server: NodeSettingsRef<'_>,
) -> Result<SocketAddr, String> {
    let server_machine = DeclaredMachine::from_host(server.host);
    let is_same_machine = DeclaredMachine::from_host(client.host) == server_machine;
    let is_reachable = |address: &SocketAddr| {
        let ip = address.ip().to_canonical();
        let is_address_known = server_machine != DeclaredMachine::Unnamed || !ip.is_unspecified();
        is_same_machine || (is_address_known && !ip.is_loopback())
    };

    if let Some(http) = server
        .listen
        .plain_address(ListenProtocol::Status)
        .filter(is_reachable)
    {
        return Ok(http);
    }

    let Some(https) = server.listen.tls_address(ListenProtocol::Status).filter(is_reachable) else {
        let fix = "give it a `host`, and a `listen.http` or `listen.https` that the other host can reach, such as 0.0.0.0:9614";
        return Err(fix.to_owned());
    };

    let requires_certificate = server.tls.is_some_and(|tls| tls.client_ca.is_some());
    if requires_certificate && client.client_tls().identity.is_none() {
        return Err(format!("give `{}` a `tls.cert` and a `tls.key`", client.name));
    }
    Ok(https)
}

/// Whether a connection from `client_host` to `target` reaches a listener bound to `bound_ip` on `server_host`.
fn reaches_listener(
    target: &str,
    client_host: Option<&str>,
    bound_ip: IpAddr,
    server_host: Option<&str>,
) -> bool {
    let target_ip = target.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());

    if is_loopback(target) {
        let is_same_machine =
            DeclaredMachine::from_host(client_host) == DeclaredMachine::from_host(server_host);
        let is_same_address = match target_ip {
            Some(ip) => ip == bound_ip,
            None => bound_ip.is_loopback(),
        };
        return is_same_machine && (is_same_address || bound_ip.is_unspecified());
    }

    if target_ip == Some(bound_ip) {
        return true;
    }
    !bound_ip.is_loopback()
        && DeclaredMachine::from_host(Some(target)) == DeclaredMachine::from_host(server_host)
}

/// Looks up listeners by address without a linear search. `T` describes a listener.
pub(crate) struct ListenerIndex<'h, T> {
    listeners: Vec<ListenerIndexEntry<'h, T>>,
    by_machine: HashMap<(DeclaredMachine, u16), Vec<usize>>,
    by_address: HashMap<(IpAddr, u16), Vec<usize>>,
}

/// A listener with its address and the host of its node.
struct ListenerIndexEntry<'h, T> {
    description: T,
    ip: IpAddr,
    host: Option<&'h str>,
}

impl<'h, T> ListenerIndex<'h, T> {
    /// Builds the index from (listener, address, node host) tuples.
    pub(crate) fn new(listeners: impl IntoIterator<Item = (T, SocketAddr, Option<&'h str>)>) -> Self {
        let mut index = Self {
            listeners: Vec::new(),
            by_machine: HashMap::new(),
            by_address: HashMap::new(),
        };
        for (position, (description, address, host)) in listeners.into_iter().enumerate() {
            let ip = address.ip().to_canonical();
            index
                .by_machine
                .entry((DeclaredMachine::from_host(host), address.port()))
                .or_default()
                .push(position);
            index
                .by_address
                .entry((ip, address.port()))
                .or_default()
                .push(position);
            index.listeners.push(ListenerIndexEntry { description, ip, host });
        }
        index
    }

    /// The listeners that `client_host` reaches through any of `endpoints`, in insertion order.
    pub(crate) fn find_reachable(&self, endpoints: &[Endpoint], client_host: Option<&str>) -> Vec<&T> {
        let mut positions = Vec::new();
        for endpoint in endpoints {
            for position in self.candidate_positions(endpoint, client_host) {
                let listener = &self.listeners[position];
                if reaches_listener(&endpoint.host, client_host, listener.ip, listener.host) {
                    positions.push(position);
                }
            }
        }

        positions.sort_unstable();
        positions.dedup();
        positions
            .into_iter()
            .map(|position| &self.listeners[position].description)
            .collect()
    }

    /// The positions of the listeners that have the port of `endpoint`, and its machine or IP address.
    fn candidate_positions(&self, endpoint: &Endpoint, client_host: Option<&str>) -> Vec<usize> {
        let Endpoint { host, port } = endpoint;
        let is_local = is_loopback(host);
        let machine = if is_local {
            DeclaredMachine::from_host(client_host)
        } else {
            DeclaredMachine::from_host(Some(host))
        };

        let mut candidates = self.by_machine.get(&(machine, *port)).cloned().unwrap_or_default();
        if !is_local
            && let Ok(ip) = host.parse::<IpAddr>()
            && let Some(positions) = self.by_address.get(&(ip.to_canonical(), *port))
        {
            candidates.extend(positions);
        }
        candidates
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_index_finds_every_listener_that_an_address_leads_to() {
        let names =
            ["localhost", "127.0.0.1", "::1", "a", "A.", "b", "10.0.0.1", "::ffff:10.0.0.1", "0.0.0.0"];
        let hosts: Vec<_> = names.into_iter().map(Some).chain([None]).collect();
        let addresses =
            ["127.0.0.1:1", "[::1]:1", "0.0.0.0:1", "10.0.0.1:1", "[::ffff:10.0.0.1]:1", "0.0.0.0:2"];
        let addresses = addresses.map(|address| address.parse::<SocketAddr>().unwrap());
        let listeners: Vec<_> = hosts
            .iter()
            .flat_map(|&host| addresses.map(|address| (address, host)))
            .collect();
        let index = ListenerIndex::new(
            listeners
                .iter()
                .map(|&(address, host)| ((address, host), address, host)),
        );

        for name in names {
            for &client_host in &hosts {
                let expected: Vec<_> = listeners
                    .iter()
                    .filter(|(address, host)| {
                        address.port() == 1
                            && reaches_listener(name, client_host, address.ip().to_canonical(), *host)
                    })
                    .collect();

                let actual =
                    index.find_reachable(&[Endpoint { host: name.to_owned(), port: 1 }], client_host);
                assert_eq!(actual, expected, "{name} from {client_host:?}");
            }
        }
    }
}
