//! The generated firewall rules, loaded into nftables.

use std::net::TcpListener;
use std::time::Duration;

use tests::faults::network::Network;
use tests::packetboat::command;
use tests::scratch::Scratch;

/// A SYN dropped by the firewall gets no response.
const DROPPED_AFTER: Duration = Duration::from_millis(500);

#[test]
fn the_rules_for_nftables_allow_what_the_mesh_needs() {
    let (network, [us, eu]) = Network::of(["us", "eu"]);
    let scratch = Scratch::new("flows");
    let listeners = [2003, 2004].map(|port| eu.inside(|| TcpListener::bind(eu.at(port))));
    let text = format!(
        "mesh: test\nagents: {{ us: {{ host: {}, forward: {{ name: eu, to: \"graphite://{}\" }} }} }}",
        us.ip(),
        eu.at(2003)
    );
    let file = scratch.write("topology.yaml", &text);

    let reaches =
        |port| us.inside(|| std::net::TcpStream::connect_timeout(&eu.at(port), DROPPED_AFTER).is_ok());
    assert!(listeners.iter().all(Result::is_ok));
    assert!(!reaches(2003));

    let output = command(&["topology", "flows", "--format", "nftables", "-t", file.to_str().unwrap()]);
    assert!(output.status.success(), "{output:?}");
    let rules = String::from_utf8(output.stdout).unwrap();

    // Loading the rules must be idempotent.
    network.allow_flows(&rules);
    network.allow_flows(&rules);

    assert!(reaches(2003), "{rules}");
    assert!(!reaches(2004), "{rules}");
}
