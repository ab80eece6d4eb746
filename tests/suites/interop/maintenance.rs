//! The recipes in `docs/maintenance.md` lose no metric, keep the watermarks advancing, and leave no warning behind.

mod deployment;
mod host;

use std::time::Duration;

use tests::manual::Page;
use tests::packetboat::binary;
use tests::programs::released;
use tests::wait::when;

use deployment::MaintenanceHosts;
use host::{Host, is_consumer};

const LIMIT: Duration = Duration::from_secs(240);
const AGENTS: [&str; 3] = ["us", "sa", "dmz"];
const CONSUMERS: [&str; 2] = ["consumer-1", "consumer-2"];
const NODES: [&str; 5] = ["us", "sa", "dmz", "consumer-1", "consumer-2"];
const ROLL_BACK: &str = "Roll back an upgrade";
const RENEW: &str = "Renew certificates";

/// Returns a block of commands from the page.
fn recipe(heading: &str, number: usize) -> String {
    Page::of_manual("maintenance.md").section(heading).blocks().swap_remove(number).text
}

fn running() -> MaintenanceHosts {
    let mut deployment = MaintenanceHosts::start(365);
    deployment.completes();
    deployment
}

fn apply(deployment: &mut MaintenanceHosts, names: &[&str]) {
    deployment.run(names, &recipe("Apply a topology", 0));
}

fn add(deployment: &mut MaintenanceHosts, name: &'static str, broker: &'static str) {
    // The agents get the new topology before the consumers.
    let mut others: Vec<_> = deployment.hosts.keys().copied().collect();
    others.sort_by_key(|name| is_consumer(name));

    deployment.hosts.insert(name, Host::new(name, broker));
    deployment.on_workstation(name, &recipe(RENEW, 0));
    deployment.install(&[name]);

    apply(deployment, &others);
    deployment.run(&[name], &recipe("Add a site or a consumer", 0));
}

fn retire(deployment: &mut MaintenanceHosts, name: &str) {
    let [drain, stop, clean_up] = [0, 1, 2].map(|number| recipe("Retire a site or a consumer", number));
    if !is_consumer(name) {
        deployment.host(name).has_producers = false;
        deployment.run(&[name], &drain);
    }
    deployment.run(&[name], &stop);
    deployment.hosts.remove(name);

    // The consumers get the new topology before the agents.
    let mut others: Vec<_> = deployment.hosts.keys().copied().collect();
    others.sort_by_key(|name| !is_consumer(name));
    apply(deployment, &others);

    if !is_consumer(name) {
        deployment.on_mq(name, &clean_up);
    }
}

/// Makes the broker `eu` unreachable, after it has lost messages that it had confirmed to the `sites`.
fn lose_the_broker(deployment: &mut MaintenanceHosts, sites: &[&str]) {
    deployment.run(&CONSUMERS, "systemctl stop $unit");
    for site in sites {
        deployment.wait("unacknowledged metrics", |deployment| {
            let lines = deployment.node(site).link_status("eu")["unacknowledged"]["lines"].as_i64();
            when(lines.is_some_and(|count| count > 0), (*site).to_owned())
        });
    }
    deployment.brokers["eu"].path.leave();

    // Purge the queue by consuming it up to a sentinel message.
    let mut purge = deployment.brokers["eu"].server.connect();
    purge.send("/queue/graphite", b"last").unwrap();
    purge
        .write("SUBSCRIBE", &[("id", "purge"), ("destination", "/queue/graphite"), ("ack", "auto")], b"")
        .unwrap();
    while purge.message().unwrap().body != b"last" {}
    purge.disconnect().unwrap();

    deployment.run(&CONSUMERS, "systemctl start $unit");
}

fn prepare_rollback(deployment: &mut MaintenanceHosts, commit: &str) {
    deployment.has_acks = false;
    for host in deployment.hosts.values_mut() {
        host.package = released(commit);
    }
    deployment.run(&["us"], &recipe(ROLL_BACK, 0));
}

#[test]
fn sites_and_consumers_are_added_and_retired() {
    let mut deployment = running();

    add(&mut deployment, "asia", "eu");
    add(&mut deployment, "consumer-3", "eu");
    deployment.is_healthy();

    retire(&mut deployment, "sa");
    retire(&mut deployment, "consumer-2");
    deployment.is_healthy();
}

#[test]
fn sites_move_away_from_a_working_and_from_a_lost_broker() {
    let mut deployment = running();
    deployment.add_broker("america");
    add(&mut deployment, "consumer-3", "america");
    deployment.host("us").broker = "america";
    apply(&mut deployment, &["consumer-3", "us", "consumer-1", "consumer-2", "sa", "dmz"]);
    deployment.is_healthy();

    lose_the_broker(&mut deployment, &["sa"]);
    deployment.host("sa").broker = "america";
    apply(&mut deployment, &["consumer-3", "sa", "consumer-1", "consumer-2", "us", "dmz"]);
    deployment.brokers["eu"].path.restore();
    deployment.is_healthy();
}

#[test]
fn every_certificate_and_the_ca_are_renewed() {
    let mut deployment = MaintenanceHosts::start(7);
    deployment.wait("the expiry warnings", |deployment| {
        let problems = deployment.node("us").status()["problems"].to_string();
        when(problems.contains("node.pem") && problems.contains("certificate of localhost"), problems)
    });

    let [create, trust, finish] = [0, 1, 2].map(|number| recipe("Replace the CA", number));
    deployment.on_workstation("ca", &create);
    deployment.run(&NODES, &trust);

    for name in NODES.into_iter().chain(["mq"]) {
        deployment.on_workstation(name, &recipe(RENEW, 0));
    }
    for name in NODES {
        deployment.run(&[name], &recipe(RENEW, 1));
        mtls_works(&mut deployment);
    }
    deployment.on_mq("mq", &recipe(RENEW, 2));

    deployment.on_workstation("ca", &finish);
    deployment.run(&NODES, &trust);
    mtls_works(&mut deployment);
    deployment.delivers_without_alarm();

    // Only a new connection proves that a link accepts the new broker certificate.
    deployment.brokers["eu"].path.reset_all();
    deployment.is_healthy();
}

/// Waits until `consumer-1` can query every `https` listener with its installed files.
fn mtls_works(deployment: &mut MaintenanceHosts) {
    deployment.wait("mTLS", |deployment| {
        for host in deployment.hosts.values().filter(|host| host.name != "dmz") {
            let files = "--ca etc/ca.pem --cert etc/node.pem --key etc/node.key";
            let query = format!("packetboat status --url https://localhost:{} {files}", host.https.number());
            deployment.hosts["consumer-1"].shell(&query)?;
        }
        Ok(())
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn all_nodes_roll_back_to_0_2_0_and_upgrade_again() {
    let mut deployment = running();
    prepare_rollback(&mut deployment, "7ddb9be");
    lose_the_broker(&mut deployment, &AGENTS);

    deployment.run(&["sa", "dmz"], &recipe(ROLL_BACK, 1));
    deployment.brokers["eu"].path.restore();
    deployment.completes();

    deployment.run(&["us", "consumer-1"], &recipe(ROLL_BACK, 1));
    deployment.completes();
    deployment.run(&["consumer-2"], &recipe(ROLL_BACK, 1));
    deployment.is_healthy();

    for host in deployment.hosts.values_mut() {
        host.package = binary();
    }
    deployment
        .run(&[&CONSUMERS[..], &AGENTS].concat(), "systemctl stop $unit\napt install\nsystemctl start $unit");
    deployment.has_acks = true;
    apply(&mut deployment, &NODES);
    deployment.is_healthy();
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn all_nodes_roll_back_to_spool_format_2_with_the_link_down() {
    let [roll_back, export] = [0, 1].map(|number| recipe("Roll back to 0.1.0", number));
    let mut deployment = running();
    prepare_rollback(&mut deployment, "4ca7728");
    lose_the_broker(&mut deployment, &AGENTS);
    deployment.run(&NODES, &roll_back);

    let export = export.replace("mq.example.net:61614", &deployment.broker_address("eu"));
    deployment.hosts["us"].shell(&export).unwrap_err();

    deployment.brokers["eu"].path.restore();
    let typo = deployment.hosts["us"].shell(&export.replace("--link eu", "--link typo")).unwrap_err();
    assert!(typo.contains("no link `typo`"), "{typo}");

    for site in AGENTS {
        deployment.hosts[site].shell(&export).unwrap();
    }
    deployment.delivers_without_alarm();
}
