//! Simulates hosts separated by a firewall. Each host is a network namespace, connected to a router by a veth pair. The
//! router forwards only explicitly allowed connections, and can blackhole all traffic between two hosts.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::process::run_privileged;

const NAMESPACE_DIR: &str = "/run/netns";

/// One simulated machine. Others reach it only at its address.
#[derive(Debug)]
pub struct VirtualHost {
    namespace: NetworkNamespace,
    /// The host's one-based index in the network.
    number: u8,
}

/// The router between the hosts. When it is dropped, the hosts can no longer reach each other.
#[derive(Debug)]
pub struct VirtualNetwork {
    router: NetworkNamespace,
}

impl VirtualNetwork {
    /// Creates hosts with these names. They cannot reach each other yet.
    ///
    /// # Panics
    /// If this machine does not permit it. The message lists the requirements.
    pub fn with_hosts<const N: usize>(names: [&str; N]) -> (Self, [VirtualHost; N]) {
        let router = NetworkNamespace::new("router");
        router.run("sh", &["-c", "echo 1 >/proc/sys/net/ipv4/ip_forward"]);
        router.apply_nft_rules(
            "table inet firewall {
                chain forward {
                    type filter hook forward priority filter; policy drop;
                    ct state established,related accept
                }
            }",
        );

        let hosts = std::array::from_fn(|index| {
            let number = u8::try_from(index + 1).expect("a network has at most 255 hosts");
            let host = VirtualHost { namespace: NetworkNamespace::new(names[index]), number };
            host.connect_to_router(&router);
            host
        });
        (Self { router }, hosts)
    }

    /// Allows connections from `from` to `port` on `to`, including return traffic.
    pub fn allow(&self, from: &VirtualHost, to: &VirtualHost, port: u16) {
        let from = from.ip();
        let to = to.ip();
        self.router.apply_nft_rules(&format!(
            "add rule inet firewall forward ip saddr {from} ip daddr {to} tcp dport {port} accept"
        ));
    }

    /// Allows the connections that `packetboat topology flows --format nftables` lists.
    pub fn allow_flows(&self, rules: &str) {
        // A chain can only jump to chains in the same table.
        self.router
            .apply_nft_rules(&rules.replace("inet filter", "inet firewall"));
        self.router
            .apply_nft_rules("add rule inet firewall forward jump packetboat");
    }

    /// Silently drops all packets between two hosts, until [`VirtualNetwork::restore`].
    pub fn blackhole(&self, one: &VirtualHost, other: &VirtualHost) {
        let one = one.ip();
        let other = other.ip();
        self.router.apply_nft_rules(&format!(
            "table inet hole {{
                chain forward {{
                    type filter hook forward priority filter - 10; policy accept;
                    ip saddr {one} ip daddr {other} drop
                    ip saddr {other} ip daddr {one} drop
                }}
            }}"
        ));
    }

    /// Limits the total bandwidth to `host`. Packets queue instead of being dropped; see
    /// [`VirtualHost::limit_receive_window`].
    pub fn limit_bandwidth(&self, host: &VirtualHost, bytes_per_second: u32) {
        let rule = format!(
            "qdisc replace dev host{} root tbf rate {bytes_per_second}bps burst 3000 limit 65536",
            host.number
        );
        self.router.run("tc", &rule.split(' ').collect::<Vec<_>>());
    }

    /// Lets every connection pass.
    pub fn allow_all(&self) {
        self.router.apply_nft_rules("add rule inet firewall forward accept");
    }

    /// Undoes [`VirtualNetwork::blackhole`].
    pub fn restore(&self) {
        self.router.apply_nft_rules("delete table inet hole");
    }
}

impl VirtualHost {
    /// Limits the receive window of new connections to two small packets, which keeps a narrow path's queue short.
    /// Otherwise one connection fills that queue, and starves the others until they rightly time out.
    pub fn limit_receive_window(&self) {
        let route = format!("route change default via 10.77.{}.1 advmss 536 window 1100", self.number);
        self.namespace.run("ip", &route.split(' ').collect::<Vec<_>>());
    }

    /// Its address, as others reach it.
    pub fn ip(&self) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, self.number, 2)
    }

    /// The address of one of its ports, as others reach it.
    pub fn socket_address(&self, port: u16) -> SocketAddr {
        (self.ip(), port).into()
    }

    /// The start of a command line that runs a program on this host, for
    /// [`crate::packetboat::PacketboatProcess::spawn`]. The command replaces itself with the program, so that
    /// signals reach the program.
    pub fn command_prefix(&self) -> [&str; 4] {
        ["ip", "netns", "exec", &self.namespace.name]
    }

    /// Runs `work` in this host's namespace, including any sockets, processes and threads that it creates.
    ///
    /// # Panics
    /// If `work` panics.
    pub fn run_inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(self.namespace_path()).expect("a namespace that lives has its file");

        // Only the new thread enters the namespace, so the caller stays in its own.
        let result = std::thread::scope(|scope| {
            let thread = scope.spawn(move || {
                move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
                    .expect("root may enter a namespace");
                work()
            });
            thread.join()
        });
        result.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// The file of its network namespace.
    pub(super) fn namespace_path(&self) -> PathBuf {
        Path::new(NAMESPACE_DIR).join(&self.namespace.name)
    }

    /// Lets other hosts reach the programs that listen on its loopback.
    pub fn expose_loopback(&self) {
        self.namespace
            .run("sh", &["-c", "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet"]);
        self.namespace.apply_nft_rules(
            "table ip published {
                chain prerouting {
                    type nat hook prerouting priority dstnat;
                    ip protocol tcp dnat to 127.0.0.1
                }
            }",
        );
    }

    /// Gives it a second address, and returns that.
    pub fn add_address(&self) -> Ipv4Addr {
        let address = Ipv4Addr::new(10, 77, self.number, 3);
        self.namespace
            .run("ip", &["address", "add", &format!("{address}/24"), "dev", "eth0"]);
        address
    }

    /// Changes the host's address without closing existing connections.
    pub fn change_address(&self) {
        self.namespace
            .run("sh", &["-c", "echo 1 >/proc/sys/net/ipv4/conf/eth0/promote_secondaries"]);
        self.add_address();
        self.namespace
            .run("ip", &["address", "delete", &format!("{}/24", self.ip()), "dev", "eth0"]);
    }

    /// Connects this host to the router.
    fn connect_to_router(&self, router: &NetworkNamespace) {
        let host = &self.namespace;
        let interface = format!("host{}", self.number);
        let add_link = ["link", "add", "eth0", "netns", &host.name, "type", "veth"];
        let peer = ["peer", "name", &interface, "netns", &router.name];
        run_privileged("ip", &[&add_link[..], &peer].concat());

        let gateway = format!("10.77.{}.1", self.number);
        router.run("ip", &["address", "add", &format!("{gateway}/24"), "dev", &interface]);
        router.run("ip", &["link", "set", &interface, "up"]);

        let address = self.ip();
        host.run("ip", &["address", "add", &format!("{address}/24"), "dev", "eth0"]);
        host.run("ip", &["link", "set", "lo", "up"]);
        host.run("ip", &["link", "set", "eth0", "up"]);
        host.run("ip", &["route", "add", "default", "via", &gateway]);
    }
}

/// A named network namespace. After a drop, new processes cannot enter it.
#[derive(Debug)]
struct NetworkNamespace {
    name: String,
}

impl NetworkNamespace {
    fn new(suffix: &str) -> Self {
        // The name contains the test run ID, so `tests/run` can delete namespaces left by killed tests.
        let run = std::env::var("PACKETBOAT_TEST_RUN").unwrap_or_default();
        let name = format!("packetboat-{run}-{}-{suffix}", std::process::id());
        run_privileged("ip", &["netns", "add", &name]);
        Self { name }
    }

    fn run(&self, program: &str, arguments: &[&str]) {
        run_privileged("ip", &[&["netns", "exec", &self.name, program], arguments].concat());
    }

    fn apply_nft_rules(&self, rules: &str) {
        self.run("nft", &[rules]);
    }
}

impl Drop for NetworkNamespace {
    fn drop(&mut self) {
        // `tests/run` reports leftover namespaces.
        Command::new("ip").args(["netns", "delete", &self.name]).status().ok();
    }
}
