//! Follows "Deployment without a broker" (`docs/reference/security.md`) and "Find a missing metric"
//! (`docs/troubleshooting.md`).

use tests::faults::network::VirtualNetwork;
use tests::manual::ManualPage;
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_until};

use crate::site::{ScriptedSite, WAIT_TIMEOUT, open_the_firewalls, start_prometheus};

const SITE_NAMES: [&str; 3] = ["us", "dmz", "eu"];

#[test]
fn the_mesh_of_three_sites_works_as_the_page_says() {
    let page = ManualPage::from_docs("reference/security.md").section("Deployment without a broker");
    let scratch = ScratchDir::new("three-sites");
    let (network, hosts) = VirtualNetwork::with_hosts(SITE_NAMES);
    open_the_firewalls(&page, &network, &SITE_NAMES, &hosts);
    let sites = ScriptedSite::install_all(SITE_NAMES, &hosts, &scratch);
    let [us, dmz, eu] = &sites;

    scratch.write("topology.yaml", &page.first_code_block("yaml"));
    us.run("packetboat bundle create");
    let [_us, _dmz, eu_agent] = sites.each_ref().map(|site| {
        site.run(&format!("packetboat bundle install --no-start bundles/{}.tar", site.name));
        site.start_agent()
    });
    let graphite = eu.start("graphite", "packetboat sink");
    let wait_for_metric = |metric: &str| {
        poll_until(WAIT_TIMEOUT, metric, || ok_if(graphite.log().contains(metric), graphite.log()))
    };

    let check = "sudo -u packetboat packetboat topology check --node";
    us.wait_for_output(&format!("{check} us; packetboat emit --no-host us.load 0.5"), "login succeeded");
    dmz.wait_for_output(&format!("{check} dmz; packetboat emit --no-host dmz.load 0.5"), "valid");
    wait_for_metric("us.load 0.5 ");
    wait_for_metric("dmz.load 0.5 ");
    eu.wait_for_output("packetboat status -t", "3 of 3 nodes responding");

    let dir = "/etc/prometheus/packetboat/acme";
    let job = eu.run(&format!("mkdir -p {dir}; tar -xf bundles/prometheus.tar -C {dir}; cat {dir}/job.yaml"));
    let config = format!("rule_files: [{dir}/rules.yaml]\nscrape_configs:\n{job}");
    let _prometheus = start_prometheus(eu, &config, "2s");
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
    eu.wait_for_output("packetboat audit", "No unexplained batches");
}

/// Follows the troubleshooting steps on an agent whose link is down. One line of the metric is queued, and one was
/// rejected.
fn look_for_a_missing_metric(site: &ScriptedSite<'_>) {
    site.run("printf 'web.load 0.7\nweb.load high\n' >/dev/tcp/127.0.0.1/2113");

    let page = ManualPage::from_docs("troubleshooting.md").section("Find a missing metric");
    let steps = page.code_blocks();
    let expected_outputs =
        ["link eu", "web.load 0.7", "web.load high", "reaches the database", "web.load 0.7", "eu", ""];
    assert_eq!(steps.len(), expected_outputs.len());
    for (step, expected_output) in steps.iter().zip(expected_outputs) {
        site.wait_for_output(&step.text.replace("edge", site.name), expected_output);
    }
}
