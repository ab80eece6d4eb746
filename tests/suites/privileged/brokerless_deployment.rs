//! Follows "Deployment without a broker" (`docs/three-sites.md`) and "Find a missing metric"
//! (`docs/troubleshooting.md`).

use tests::faults::network::VirtualNetwork;
use tests::manual::ManualPage;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use crate::site::{ScriptedSite, WAIT_TIMEOUT, open_the_firewalls, start_prometheus};

const SITE_NAMES: [&str; 3] = ["us", "dmz", "eu"];

#[test]
fn the_mesh_of_three_sites_works_as_the_page_says() {
    let page = ManualPage::from_docs("three-sites.md");
    let script = |heading: &str| page.section(heading).first_code_block("sh");
    let scratch = ScratchDir::new("three-sites");
    let (network, hosts) = VirtualNetwork::with_hosts(SITE_NAMES);
    open_the_firewalls(&page.section("2. Open the firewalls"), &network, &SITE_NAMES, &hosts);
    let sites = ScriptedSite::install_all(SITE_NAMES, &hosts, &scratch);
    let [us, dmz, eu] = &sites;

    scratch.write("topology.yaml", &page.first_code_block("yaml"));
    for example in page.first_code_block("console").split("$ ").skip(1) {
        let (command_line, expected_output) = example.split_once('\n').unwrap();
        assert_eq!(us.run(command_line), expected_output);
    }

    us.run(&script("3. Create the certificates"));
    let [_us, _dmz, eu_agent] = sites.each_ref().map(|site| {
        site.run(&script("4. Start the agents").replace("site=us", &format!("site={}", site.name)));
        site.start_agent()
    });
    let graphite = eu.start("graphite", "packetboat sink");
    let wait_for_metric = |metric: &str| {
        poll_until(WAIT_TIMEOUT, metric, || ok_if(graphite.log().contains(metric), graphite.log()))
    };

    us.wait_for_output(&script("5. Send a metric"), "login succeeded");
    dmz.wait_for_output(&script("5. Send a metric").replace("site=us", "site=dmz"), "valid");
    wait_for_metric("us.load 0.5 ");
    wait_for_metric("dmz.load 0.5 ");
    eu.wait_for_output(&script("6. Watch the mesh"), "3 of 3 nodes responding");

    eu.run(&script("7. Add the alerts"));
    let _prometheus = start_prometheus(eu, &page.first_code_block("yaml prometheus.yml"), "2s");
    let wait_for_series = |query: &str| {
        eu.wait_for_output(&format!("promtool query instant http://127.0.0.1:9090 \"{query}\""), "=>")
    };
    wait_for_series("sum(up) == 3");

    drop(eu_agent);
    wait_for_series("ALERTS{alertname='PacketboatDown', node='eu'}");
    wait_for_series("ALERTS{alertname='PacketboatLinkDown', node='us'}");
    look_for_a_missing_metric(us);

    let _eu_agent = eu.start_agent();
    wait_for_metric("web.load 0.7 ");
    wait_for_metric("web.test 1 ");
    eu.wait_for_output(&script("8. Rehearse an outage"), "No unexplained batches");
}

/// Follows the troubleshooting steps on an agent whose link is down. One line of the metric is queued, and one was
/// rejected.
fn look_for_a_missing_metric(site: &ScriptedSite<'_>) {
    site.run("printf 'web.load 0.7\nweb.load high\n' >/dev/tcp/127.0.0.1/2113");

    let page = ManualPage::from_docs("troubleshooting.md").section("Find a missing metric");
    let steps = page.code_blocks();
    let expected_outputs = ["link eu", "web.load high", "reaches the database", "web.load 0.7", "eu", ""];
    assert_eq!(steps.len(), expected_outputs.len());
    for (step, expected_output) in steps.iter().zip(expected_outputs) {
        site.wait_for_output(&step.text.replace("edge", site.name), expected_output);
    }
}
