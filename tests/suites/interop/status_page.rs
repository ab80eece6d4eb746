//! Tests a node's web page at `/` in a real Chromium.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpStream};

use tests::deployment::running_agent::RunningAgent;
use tests::node_js::run_browser_script;
use tests::ports::TestPort;

#[test]
fn the_page_shows_a_dead_link_and_reports_when_its_agent_is_slow_or_dead() {
    let closed_port = TestPort::reserve();
    let edge = RunningAgent::forwarding_to_graphite(closed_port.address());

    let mut client = TcpStream::connect(edge.graphite_address()).unwrap();
    client
        .write_all(b"a.b 1 1797490920\na.c 2 1797490920\na.d 3 1797490920\n<script>alert(1)</script>\n")
        .unwrap();
    let noise = format!("noisy.{} 12ms\n", "x".repeat(300));
    client.write_all(noise.repeat(50).as_bytes()).unwrap();
    client.shutdown(Shutdown::Write).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap(), 0, "the agent has committed everything");

    run_browser_script(
        "page.js",
        &[&format!("http://{}/", edge.http_address()), &edge.agent.pid().to_string()],
    );
}
