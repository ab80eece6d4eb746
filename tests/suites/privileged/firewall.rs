//! The generated firewall rules, loaded into nftables.

use std::net::TcpListener;
use std::time::Duration;

use tests::faults::network::VirtualNetwork;
use tests::packetboat::run_packetboat;
use tests::scratch::ScratchDir;

/// A SYN dropped by the firewall gets no response.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

#[test]
fn the_rules_for_nftables_allow_what_the_mesh_needs() {
    let (network, [us, eu]) = VirtualNetwork::with_hosts(["us", "eu"]);
    let scratch = ScratchDir::new("flows");
    let listeners = [2003, 2004].map(|port| eu.run_inside(|| TcpListener::bind(eu.socket_address(port))));
    let text = format!(
        "mesh: test\nagents: {{ us: {{ host: {}, forward: {{ name: eu, to: \"graphite://{}\" }} }} }}",
        us.ip(),
        eu.socket_address(2003)
    );
    let file = scratch.write("topology.yaml", &text);

    let reaches = |port| {
        us.run_inside(|| {
            std::net::TcpStream::connect_timeout(&eu.socket_address(port), CONNECT_TIMEOUT).is_ok()
        })
    };
    assert!(listeners.iter().all(Result::is_ok));
    assert!(!reaches(2003));

    let output = run_packetboat(&["topology", "flows", "--format", "nftables", "-t", file.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    let rules = String::from_utf8(output.stdout).unwrap();

    // Loading the rules must be idempotent.
    network.allow_flows(&rules);
    network.allow_flows(&rules);

    assert!(reaches(2003), "{rules}");
    assert!(!reaches(2004), "{rules}");
}
