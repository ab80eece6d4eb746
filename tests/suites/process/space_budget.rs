//! A hub compacts a returning site's backlog before any of its limits drops a metric (I6).

use tests::clients::load::send_plaintext;
use tests::deployment::node::{NodeFixture, wait_for_empty_backlog};
use tests::mocks::graphite::MockGraphite;
use tests::points::TestPoints;
use tests::scratch::ScratchDir;

#[test]
#[ignore = "slow; tests/run includes it"]
fn a_hub_drops_nothing_that_fits_once_it_is_compacted() {
    for (spool_limit, link_limit) in
        [("max_size: 16MiB, when_full: drop_oldest,", ""), ("", "max_size: 16MiB")]
    {
        let scratch = ScratchDir::new("space-budget");
        let sink = MockGraphite::standalone();
        let [site, hub] = ["site", "hub"].map(NodeFixture::new);
        let forward = format!("forward: {{ name: sink, to: 'graphite://{}', {link_limit} }}", sink.address());
        let text = format!(
            "mesh: test\nself_metrics: off\nagents:\n{}{}",
            site.topology_entry(&scratch, &["forward: { to: hub }"]),
            hub.topology_entry(&scratch, &[&forward])
                .replace("spool: {", &format!("spool: {{ {spool_limit}")),
        );
        let topology = scratch.write("topology.yaml", &text);

        sink.proxy().go_offline();
        let sender = site.start(&topology, &scratch);
        // These take 45 MB fresh, and about 1 MB compacted.
        let points = TestPoints::bulky("returning", 100, 60_000);
        send_plaintext(site.graphite_address(), &points, points.all()).unwrap();

        let receiver = hub.start(&topology, &scratch);
        wait_for_empty_backlog(&sender, "hub");
        assert_eq!(receiver.backlog("sink"), 60_000, "{spool_limit}{link_limit}");

        sink.proxy().restore();
        wait_for_empty_backlog(&receiver, "sink");
        assert_eq!(sink.ledger().compare(&points, points.all()).missing, [0; 0]);
    }
}
