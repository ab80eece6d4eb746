//! After an outage, fresh metrics arrive while the backlog is still draining.

use std::time::Duration;

use tests::clients::load::send_plaintext;
use tests::deployment::single_agent::AgentFixture;
use tests::faults::proxy::FaultProxy;
use tests::mocks::upstream::MockStompUpstream;
use tests::points::TestPoints;
use tests::wait::{ok_if, poll_until};

const TEST_TIMEOUT: Duration = Duration::from_secs(100);
const BACKLOG_POINTS: usize = 40_000;
const FRESH_POINTS: usize = 100;
/// The backlog takes half a minute at this rate.
const BYTES_PER_SECOND: u64 = 50_000;

#[test]
fn fresh_metrics_do_not_wait_for_the_backlog() {
    let fixture = AgentFixture::new("fresh");
    let upstream = MockStompUpstream::accepting_all();
    let proxy = FaultProxy::new(upstream.address());
    let topology =
        fixture.write_topology_with_link(&format!("dir: {}", fixture.spool_dir().display()), "to: eu");
    let brokers = format!("brokers:\n  eu: {{ urls: [\"stomp://{}\"] }}\n", proxy.address());
    std::fs::write(&topology, std::fs::read_to_string(&topology).unwrap() + &brokers).unwrap();

    proxy.disconnect();
    let mut agent = fixture.start_agent(&topology);
    let points = TestPoints::new("fresh", 100, BACKLOG_POINTS + FRESH_POINTS);
    send_plaintext(fixture.graphite_address(), &points, 0..BACKLOG_POINTS).unwrap();

    // Every batch that is queued at startup counts as backlog.
    assert!(agent.terminate(TEST_TIMEOUT).success());
    agent.restart();
    proxy.throttle(BYTES_PER_SECOND);
    proxy.restore();
    poll_until(TEST_TIMEOUT, "a part of the backlog", || {
        let lines = upstream.ledger().distinct_count();
        ok_if(lines > 0, lines)
    });

    send_plaintext(fixture.graphite_address(), &points, BACKLOG_POINTS..BACKLOG_POINTS + FRESH_POINTS)
        .unwrap();
    poll_until(TEST_TIMEOUT, "the fresh metrics", || {
        let missing = upstream
            .ledger()
            .compare(&points, BACKLOG_POINTS..BACKLOG_POINTS + FRESH_POINTS)
            .missing
            .len();
        ok_if(missing == 0, missing)
    });
    let remaining_backlog = agent.backlog("eu");
    assert!(remaining_backlog > 0, "the backlog was drained first");

    proxy.throttle(0);
    poll_until(TEST_TIMEOUT, "an empty backlog", || {
        let backlog = agent.backlog("eu");
        ok_if(backlog == 0, backlog)
    });

    let comparison = upstream.ledger().compare(&points, points.all());
    assert_eq!(comparison.missing.len(), 0);
    assert_eq!(comparison.altered.len(), 0);
    assert_eq!(comparison.unexpected, 0);
    assert!(agent.terminate(TEST_TIMEOUT).success());
}
