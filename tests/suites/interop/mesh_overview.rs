//! The mesh overview shows problems that no single node's status contains: problems in a DMZ, a database without
//! writers, and a topology mismatch.

use std::time::Duration;

use rustix::process::Signal;
use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::packetboat::run_packetboat;
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(200);

#[test]
fn mesh_problems_are_reported_and_end_with_their_causes() {
    let deployment = Deployment::new("true-picture", &["dmz", "eu"]);
    let scratch = deployment.scratch();
    let dmz = deployment.node("dmz");
    let graphite = TestPort::reserve();
    CertificateAuthority::new(scratch.path(), "ca").issue("dmz", &["IP:127.0.0.1"], 1);

    let tls = format!("tls: {{ cert: {0}/dmz.pem, key: {0}/dmz.key }}", scratch.path().display());
    let forward = forward_to_graphite("g", graphite.address());
    let text = deployment
        .topology()
        .with_self_metrics()
        .agent("dmz", &[&tls])
        .agent("eu", &["collect: dmz", &forward])
        .to_yaml();
    let dmz_topology = scratch.write("dmz.yaml", &text);
    let eu_topology = scratch.write("eu.yaml", &text);
    let mut dmz_agent = deployment.start_agent("dmz", &dmz_topology);
    let hub = deployment.start_agent("eu", &eu_topology);

    scratch.write("dmz.yaml", &(text.clone() + "    limits: { connections: 99 }\n"));
    // With this file, the command cannot query `dmz`.
    let outside = text.replace(&format!(", http: \"{}\"", dmz.http_address()), "");
    let outside = scratch.write("outside.yaml", &outside);

    let points = TestPoints::new("few", 1, 1);
    let wait_for_status = |what: &str, is_expected: &dyn Fn(&str) -> bool| {
        poll_until(WAIT_TIMEOUT, what, || {
            send_plaintext(dmz.graphite_address(), &points, points.all()).unwrap();
            let page = String::from_utf8(run_packetboat(&["status", "-t", outside.to_str().unwrap()]).stdout)
                .unwrap();
            let summaries = ["1 of 2 nodes responding", "2 nodes: 1 responding, 1 heard indirectly"];
            assert!(summaries.iter().any(|summary| page.contains(summary)), "{page}");
            ok_if(is_expected(&page), page)
        })
    };

    wait_for_status("the certificate", &|page| {
        page.contains("CRITICAL  dmz, certificate") && page.contains("replace the certificate")
    });
    let gauges = hub.metrics();
    assert!(
        gauges
            .get("packetboat_node_certificate_expiry_seconds{node=\"dmz\"}")
            .is_some_and(|seconds| seconds <= 86_400.0)
    );
    assert_eq!(gauges.sum("packetboat_node_version_info"), Some(1.0));

    let top_problem = format!("CRITICAL  Graphite {} is unreachable", graphite.address());
    wait_for_status("the database", &|page| {
        page.lines().nth(2).is_some_and(|line| line.starts_with(&top_problem))
    });

    wait_for_status("the changed file", &|page| {
        page.contains("dmz.yaml has changed but has not been reloaded")
    });
    assert_eq!(dmz_agent.metrics().get("packetboat_topology_stale"), Some(1.0));

    dmz_agent.signal(Signal::HUP);
    CertificateAuthority::new(scratch.path(), "ca").issue("dmz", &["IP:127.0.0.1"], 90);
    wait_for_status("the end of both", &|page| {
        !page.contains("has changed") && !page.contains("certificate")
    });

    let reported_fingerprint = || hub.status()["neighbours_health"][0]["topology"].clone();
    wait_for_status("another topology", &|_| {
        reported_fingerprint() != hub.status()["topology"]["fingerprint"]
    });
}
