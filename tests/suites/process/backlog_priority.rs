//! After an outage, fresh metrics arrive while the backlog is still draining.

use std::time::Duration;

use tests::clients::load::plaintext;
use tests::deployment::single_agent::AgentFixture;
use tests::faults::proxy::Proxy;
use tests::mocks::upstream::Upstream;
use tests::points::Points;
use tests::wait::{until, when};

const LIMIT: Duration = Duration::from_secs(100);
const BACKLOG: usize = 40_000;
const FRESH: usize = 100;
/// The backlog takes half a minute at this rate.
const BYTES_PER_SECOND: u64 = 50_000;

#[test]
fn fresh_metrics_do_not_wait_for_the_backlog() {
    let fixture = AgentFixture::new("fresh");
    let upstream = Upstream::willing();
    let proxy = Proxy::before(upstream.address());
    let topology = fixture.topology_with(&format!("dir: {}", fixture.spool().display()), "to: eu");
    let brokers = format!("brokers:\n  eu: {{ urls: [\"stomp://{}\"] }}\n", proxy.address());
    std::fs::write(&topology, std::fs::read_to_string(&topology).unwrap() + &brokers).unwrap();

    proxy.cut();
    let mut agent = fixture.agent(&topology);
    let points = Points::new("fresh", 100, BACKLOG + FRESH);
    plaintext(fixture.graphite(), &points, 0..BACKLOG).unwrap();

    // Every batch that is queued at startup counts as backlog.
    assert!(agent.terminate(LIMIT).success());
    agent.restart();
    proxy.throttle(BYTES_PER_SECOND);
    proxy.restore();
    until(LIMIT, "a part of the backlog", || {
        let lines = upstream.ledger().distinct();
        when(lines > 0, lines)
    });

    plaintext(fixture.graphite(), &points, BACKLOG..BACKLOG + FRESH).unwrap();
    until(LIMIT, "the fresh metrics", || {
        let missing = upstream.ledger().compare(&points, BACKLOG..BACKLOG + FRESH).missing.len();
        when(missing == 0, missing)
    });
    let remaining_backlog = agent.backlog("eu");
    assert!(remaining_backlog > 0, "the backlog was drained first");

    proxy.throttle(0);
    until(LIMIT, "an empty backlog", || {
        let backlog = agent.backlog("eu");
        when(backlog == 0, backlog)
    });

    let comparison = upstream.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.strangers, 0);
    assert!(agent.terminate(LIMIT).success());
}
