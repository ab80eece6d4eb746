//! A hub compacts a returning site's backlog before any of its limits drops a metric (I6).

use tests::clients::load::send_plaintext;
use tests::deployment::Deployment;
use tests::deployment::node::wait_for_empty_backlog;
use tests::mocks::graphite::MockGraphite;
use tests::points::TestPoints;

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_hub_drops_nothing_that_fits_once_it_is_compacted() {
    for (spool_limit, link_limit) in
        [("max_size: 16MiB, when_full: drop_oldest", ""), ("", "max_size: 16MiB")]
    {
        let deployment = Deployment::new("space-budget", &["site", "hub"]);
        let site = deployment.node("site");
        let sink = MockGraphite::standalone();
        let forward = format!("forward: {{ name: sink, to: 'graphite://{}', {link_limit} }}", sink.address());
        let hub_entry = deployment.agent_entry("hub").spool_limits(spool_limit);
        let topology = deployment
            .topology()
            .agent("site", &["forward: { to: hub }"])
            .custom_agent(&hub_entry, &[&forward])
            .write();

        sink.proxy().go_offline();
        let sender = deployment.start_agent("site", &topology);
        // These take 45 MB fresh, and about 1 MB compacted.
        let points = TestPoints::bulky("returning", 100, 60_000);
        send_plaintext(site.graphite_address(), &points, points.all()).unwrap();

        let receiver = deployment.start_agent("hub", &topology);
        wait_for_empty_backlog(&sender, "hub");
        assert_eq!(receiver.backlog("sink"), 60_000, "{spool_limit}{link_limit}");

        sink.proxy().restore();
        wait_for_empty_backlog(&receiver, "sink");
        assert_eq!(sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    }
}
