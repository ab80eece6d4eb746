//! The recipes in `docs/maintenance.md` and `docs/reference/upgrade.md` lose no metric, keep the watermarks advancing,
//! and leave no false warning behind.

mod deployment;
mod host;

use std::time::Duration;

use tests::manual::ManualPage;
use tests::programs::previous_release;
use tests::wait::ok_if;

use deployment::MaintenanceHosts;
use host::{EmulatedHost, is_consumer};

const WAIT_TIMEOUT: Duration = Duration::from_secs(240);
const AGENTS: [&str; 3] = ["us", "sa", "dmz"];
const CONSUMERS: [&str; 2] = ["consumer-1", "consumer-2"];
const NODES: [&str; 5] = ["us", "sa", "dmz", "consumer-1", "consumer-2"];
const APPLY_HEADING: &str = "Apply a topology";
const INSTALL_HEADING: &str = "Install bundles by hand";

fn maintenance_recipe(heading: &str, number: usize) -> String {
    recipe("maintenance.md", heading, number)
}

/// Returns a block of commands from a page.
fn recipe(page: &str, heading: &str, number: usize) -> String {
    ManualPage::from_docs(page)
        .section(heading)
        .code_blocks()
        .swap_remove(number)
        .text
}

fn start_deployment() -> MaintenanceHosts {
    let mut deployment = MaintenanceHosts::start(365);
    deployment.wait_for_watermarks();
    deployment
}

/// Creates the bundles, and installs them on these brokers and nodes in order.
fn apply_topology(deployment: &mut MaintenanceHosts, names: &[&str]) {
    deployment.create_bundles();
    for &name in names {
        if deployment.brokers.contains_key(name) {
            deployment.install_broker_bundle(name);
        } else {
            deployment.run_on_hosts(&[name], &maintenance_recipe(INSTALL_HEADING, 1));
        }
    }
}

fn add_node(deployment: &mut MaintenanceHosts, name: &'static str, broker: &'static str) {
    deployment.hosts.insert(name, EmulatedHost::new(name, broker));
    roll_out(deployment, broker);
}

/// Applies the topology in the order of the rollout script.
fn roll_out(deployment: &mut MaintenanceHosts, broker: &str) {
    let mut nodes: Vec<_> = deployment.hosts.keys().copied().collect();
    nodes.sort_by_key(|name| !is_consumer(name));
    apply_topology(deployment, &[&[broker], &nodes[..]].concat());
}

fn retire_node(deployment: &mut MaintenanceHosts, name: &str) {
    let [drain, stop] = [0, 1].map(|number| maintenance_recipe("Retire a site or a consumer", number));
    if !is_consumer(name) {
        deployment.host_mut(name).has_producers = false;
        deployment.run_on_hosts(&[name], &drain);
    }
    deployment.run_on_hosts(&[name], &stop);
    deployment.hosts.remove(name);
    roll_out(deployment, "mq");
}

/// Makes the broker `mq` unreachable, after it has lost messages that it had confirmed to the `sites`.
fn simulate_broker_loss(deployment: &mut MaintenanceHosts, sites: &[&str]) {
    deployment.run_on_hosts(&CONSUMERS, "systemctl stop $unit");
    for site in sites {
        deployment.wait_under_load("unacknowledged metrics", |deployment| {
            let lines = deployment.node(site).link_status("mq")["unacknowledged"]["lines"].as_i64();
            ok_if(lines.is_some_and(|count| count > 0), (*site).to_owned())
        });
    }
    deployment.brokers["mq"].proxy.go_offline();

    // Purge the queue by consuming it up to a sentinel message.
    let mut purge = deployment.brokers["mq"].server.connect();
    purge.send("/queue/graphite", b"last").unwrap();
    purge
        .write_frame(
            "SUBSCRIBE",
            &[("id", "purge"), ("destination", "/queue/graphite"), ("ack", "auto")],
            b"",
        )
        .unwrap();
    while purge.read_message().unwrap().body != b"last" {}
    purge.disconnect().unwrap();

    deployment.run_on_hosts(&CONSUMERS, "systemctl start $unit");
}

#[test]
fn sites_and_consumers_are_added_and_retired() {
    let mut deployment = start_deployment();

    add_node(&mut deployment, "asia", "mq");
    add_node(&mut deployment, "consumer-3", "mq");
    deployment.wait_until_healthy();

    retire_node(&mut deployment, "sa");
    retire_node(&mut deployment, "consumer-2");
    deployment.wait_until_healthy();
}

#[test]
fn sites_move_away_from_a_working_and_from_a_lost_broker() {
    let mut deployment = start_deployment();
    deployment.add_broker("america");
    add_node(&mut deployment, "consumer-3", "america");
    deployment.host_mut("us").broker = "america";
    apply_topology(
        &mut deployment,
        &["america", "consumer-3", "us", "consumer-1", "consumer-2", "sa", "dmz"],
    );
    deployment.wait_until_healthy();

    simulate_broker_loss(&mut deployment, &["sa"]);
    deployment.host_mut("sa").broker = "america";
    apply_topology(
        &mut deployment,
        &["america", "consumer-3", "sa", "consumer-1", "consumer-2", "us", "dmz"],
    );
    deployment.brokers["mq"].proxy.restore();

    // The old consumers have restarted, and the site has left before it could serve their replay.
    deployment.run_on_hosts(
        &["consumer-3", "consumer-1", "consumer-2"],
        "packetboat replay --dir lib/$node --from 1h",
    );
    deployment.wait_until_healthy();
}

#[test]
fn every_certificate_and_the_ca_are_renewed() {
    let mut deployment = MaintenanceHosts::start(7);
    deployment.wait_under_load("the expiry warnings", |deployment| {
        let problems = deployment.node("us").status()["problems"].to_string();
        ok_if(problems.contains("node.pem") && problems.contains("certificate of localhost"), problems)
    });

    let [create, finish] = [0, 1].map(|number| recipe("reference/security.md", "Replace the CA", number));
    let all_hosts = [&["mq"], &NODES[..]].concat();
    deployment.run_on_workstation("ca", &create);
    apply_topology(&mut deployment, &all_hosts);

    deployment.run_on_workstation("ca", &maintenance_recipe("Renew certificates", 0));
    for &name in &all_hosts {
        apply_topology(&mut deployment, &[name]);
        wait_for_working_mtls(&mut deployment);
    }
    deployment.run_on_hosts(&NODES, "packetboat topology check etc/topology.yaml --node $node");

    deployment.run_on_workstation("ca", &finish);
    apply_topology(&mut deployment, &all_hosts);
    wait_for_working_mtls(&mut deployment);
    deployment.wait_for_delivery_without_warnings();

    // Only a new connection proves that a link accepts the new broker certificate.
    deployment.brokers["mq"].proxy.reset_all();
    deployment.wait_until_healthy();
}

/// Waits until `consumer-1` can query every `https` listener with its installed files.
fn wait_for_working_mtls(deployment: &mut MaintenanceHosts) {
    deployment.wait_under_load("mTLS", |deployment| {
        for host in deployment.hosts.values().filter(|host| host.name != "dmz") {
            let files = "--ca etc/ca.pem --cert etc/node.pem --key etc/node.key";
            let query = format!("packetboat status --url https://localhost:{} {files}", host.https.number());
            deployment.hosts["consumer-1"].run_script(&query)?;
        }
        Ok(())
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn all_nodes_roll_back_with_the_link_down() {
    let roll_back = recipe("reference/upgrade.md", "Roll back an upgrade", 0);
    let mut deployment = start_deployment();
    for host in deployment.hosts.values_mut() {
        host.package_binary = previous_release();
    }
    simulate_broker_loss(&mut deployment, &AGENTS);

    deployment.run_on_hosts(&AGENTS, &roll_back);
    deployment.run_on_hosts(&CONSUMERS, &roll_back);

    deployment.brokers["mq"].proxy.restore();
    deployment.wait_for_delivery_without_warnings();
}
