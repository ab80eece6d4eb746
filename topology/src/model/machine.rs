//! Determines which nodes run on the same machine and therefore share ports and directories.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};

use super::Endpoint;

/// A machine, as the topology describes it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Machine {
    /// The machine of all nodes that have no `host`, or a loopback one.
    Unnamed,
    /// A machine with a name, in lower case.
    Named(String),
}

impl Machine {
    /// The machine that a node with this `host` runs on.
    pub(crate) fn of(host: Option<&str>) -> Machine {
        match host {
            Some(host) if !is_loopback(host) => {
                Machine::Named(host.trim_end_matches('.').to_ascii_lowercase())
            }
            _ => Machine::Unnamed,
        }
    }
}

/// Whether `host` is `localhost` or a loopback address.
pub fn is_loopback(host: &str) -> bool {
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|ip: IpAddr| ip.to_canonical().is_loopback())
}

/// Whether a connection from host `from` to `name` reaches a listener bound to `ip` on host `to`.
fn leads_to(name: &str, from: Option<&str>, ip: IpAddr, to: Option<&str>) -> bool {
    let named = name.parse().ok().map(|named: IpAddr| named.to_canonical());
    if is_loopback(name) {
        let is_it = named.map_or(ip.is_loopback(), |named| named == ip);
        return Machine::of(from) == Machine::of(to) && (is_it || ip.is_unspecified());
    }
    named == Some(ip) || (!ip.is_loopback() && Machine::of(Some(name)) == Machine::of(to))
}

/// Looks up listeners by address without a linear search. `T` describes a listener.
pub(crate) struct ListenerIndex<'h, T> {
    /// Each listener with its address and the host of its node.
    all: Vec<(T, IpAddr, Option<&'h str>)>,
    by_machine: HashMap<(Machine, u16), Vec<usize>>,
    by_address: HashMap<(IpAddr, u16), Vec<usize>>,
}

impl<'h, T> ListenerIndex<'h, T> {
    /// Builds the index from (listener, address, node host) tuples.
    pub(crate) fn of(listeners: impl IntoIterator<Item = (T, SocketAddr, Option<&'h str>)>) -> Self {
        let mut index = Self { all: Vec::new(), by_machine: HashMap::new(), by_address: HashMap::new() };
        for (number, (listener, address, host)) in listeners.into_iter().enumerate() {
            let (ip, port) = (address.ip().to_canonical(), address.port());
            index.by_machine.entry((Machine::of(host), port)).or_default().push(number);
            index.by_address.entry((ip, port)).or_default().push(number);
            index.all.push((listener, ip, host));
        }
        index
    }

    /// The listeners that host `from` reaches through any of `endpoints`, in insertion order.
    pub(crate) fn behind(&self, endpoints: &[Endpoint], from: Option<&str>) -> Vec<&T> {
        let mut found: Vec<usize> = Vec::new();
        for Endpoint { host, port } in endpoints {
            let (machine, ip) = match is_loopback(host) {
                true => (Machine::of(from), None),
                false => (Machine::of(Some(host)), host.parse::<IpAddr>().ok()),
            };
            let at_address = ip.and_then(|ip| self.by_address.get(&(ip.to_canonical(), *port)));
            let near = self.by_machine.get(&(machine, *port)).into_iter().chain(at_address).flatten();
            found
                .extend(near.filter(|&&number| leads_to(host, from, self.all[number].1, self.all[number].2)));
        }
        found.sort_unstable();
        found.dedup();
        found.into_iter().map(|number| &self.all[number].0).collect()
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
        let all: Vec<_> = hosts.iter().flat_map(|&host| addresses.map(|address| (address, host))).collect();
        let index = ListenerIndex::of(all.iter().map(|listener| (*listener, listener.0, listener.1)));
        for (name, from) in names.into_iter().flat_map(|name| hosts.iter().map(move |&from| (name, from))) {
            let is_there = |(address, to): &&(SocketAddr, _)| {
                address.port() == 1 && leads_to(name, from, address.ip().to_canonical(), *to)
            };
            let found = index.behind(&[Endpoint { host: name.to_owned(), port: 1 }], from);
            assert_eq!(found, all.iter().filter(is_there).collect::<Vec<_>>(), "{name} from {from:?}");
        }
    }
}
