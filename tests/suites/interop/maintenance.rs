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
    let mut all = MaintenanceHosts::start(365);
    all.completes();
    all
}

fn apply(all: &mut MaintenanceHosts, names: &[&str]) {
    all.run(names, &recipe("Apply a topology", 0));
}

fn add(all: &mut MaintenanceHosts, name: &'static str, broker: &'static str) {
    let mut others: Vec<_> = all.hosts.keys().copied().collect();
    others.sort_by_key(|name| is_consumer(name));
    all.hosts.insert(name, Host::new(name, broker));
    all.on_workstation(name, &recipe(RENEW, 0));
    all.install(&[name]);
    apply(all, &others);
    all.run(&[name], &recipe("Add a site or a consumer", 0));
}

fn retire(all: &mut MaintenanceHosts, name: &str) {
    let [drain, stop, clean_up] = [0, 1, 2].map(|number| recipe("Retire a site or a consumer", number));
    if !is_consumer(name) {
        all.host(name).has_producers = false;
        all.run(&[name], &drain);
    }
    all.run(&[name], &stop);
    all.hosts.remove(name);
    let mut others: Vec<_> = all.hosts.keys().copied().collect();
    others.sort_by_key(|name| !is_consumer(name));
    apply(all, &others);
    if !is_consumer(name) {
        all.on_mq(name, &clean_up);
    }
}

/// Makes the broker `eu` unreachable, after it has lost messages that it had confirmed to the `sites`.
fn lose_the_broker(all: &mut MaintenanceHosts, sites: &[&str]) {
    all.run(&CONSUMERS, "systemctl stop $unit");
    for site in sites {
        let lines =
            |all: &MaintenanceHosts| all.node(site).link_status("eu")["unacknowledged"]["lines"].as_i64();
        all.wait("unacknowledged metrics", |all| when(lines(all) > Some(0), (*site).to_owned()));
    }
    all.brokers["eu"].path.leave();
    let mut purge = all.brokers["eu"].server.connect();
    purge.send("/queue/graphite", b"last").unwrap();
    purge
        .write("SUBSCRIBE", &[("id", "purge"), ("destination", "/queue/graphite"), ("ack", "auto")], b"")
        .unwrap();
    while purge.message().unwrap().body != b"last" {}
    purge.disconnect().unwrap();
    all.run(&CONSUMERS, "systemctl start $unit");
}

fn prepare_rollback(all: &mut MaintenanceHosts, commit: &str) {
    all.has_acks = false;
    all.hosts.values_mut().for_each(|host| host.package = released(commit));
    all.run(&["us"], &recipe(ROLL_BACK, 0));
}

#[test]
fn sites_and_consumers_are_added_and_retired() {
    let mut all = running();
    add(&mut all, "asia", "eu");
    add(&mut all, "consumer-3", "eu");
    all.is_healthy();
    retire(&mut all, "sa");
    retire(&mut all, "consumer-2");
    all.is_healthy();
}

#[test]
fn sites_move_away_from_a_working_and_from_a_lost_broker() {
    let mut all = running();
    all.add_broker("america");
    add(&mut all, "consumer-3", "america");
    all.host("us").broker = "america";
    apply(&mut all, &["consumer-3", "us", "consumer-1", "consumer-2", "sa", "dmz"]);
    all.is_healthy();

    lose_the_broker(&mut all, &["sa"]);
    all.host("sa").broker = "america";
    apply(&mut all, &["consumer-3", "sa", "consumer-1", "consumer-2", "us", "dmz"]);
    all.brokers["eu"].path.restore();
    all.is_healthy();
}

#[test]
fn every_certificate_and_the_ca_are_renewed() {
    let mut all = MaintenanceHosts::start(7);
    all.wait("the expiry warnings", |all| {
        let problems = all.node("us").status()["problems"].to_string();
        when(problems.contains("node.pem") && problems.contains("certificate of localhost"), problems)
    });
    let [create, trust, finish] = [0, 1, 2].map(|number| recipe("Replace the CA", number));
    all.on_workstation("ca", &create);
    all.run(&NODES, &trust);
    for name in NODES.into_iter().chain(["mq"]) {
        all.on_workstation(name, &recipe(RENEW, 0));
    }
    for name in NODES {
        all.run(&[name], &recipe(RENEW, 1));
        mtls_works(&mut all);
    }
    all.on_mq("mq", &recipe(RENEW, 2));
    all.on_workstation("ca", &finish);
    all.run(&NODES, &trust);
    mtls_works(&mut all);
    all.delivers_without_alarm();

    // Only a new connection proves that a link accepts the new broker certificate.
    all.brokers["eu"].path.reset_all();
    all.is_healthy();
}

/// Waits until `consumer-1` can query every `https` listener with its installed files.
fn mtls_works(all: &mut MaintenanceHosts) {
    all.wait("mTLS", |all| {
        all.hosts.values().filter(|host| host.name != "dmz").try_for_each(|host| {
            let files = "--ca etc/ca.pem --cert etc/node.pem --key etc/node.key";
            let query = format!("packetboat status --url https://localhost:{} {files}", host.https.number());
            all.hosts["consumer-1"].shell(&query).map(drop)
        })
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn all_nodes_roll_back_to_0_2_0_and_upgrade_again() {
    let mut all = running();
    prepare_rollback(&mut all, "7ddb9be");
    lose_the_broker(&mut all, &AGENTS);
    all.run(&["sa", "dmz"], &recipe(ROLL_BACK, 1));
    all.brokers["eu"].path.restore();
    all.completes();
    all.run(&["us", "consumer-1"], &recipe(ROLL_BACK, 1));
    all.completes();
    all.run(&["consumer-2"], &recipe(ROLL_BACK, 1));
    all.is_healthy();

    all.hosts.values_mut().for_each(|host| host.package = binary());
    all.run(&[&CONSUMERS[..], &AGENTS].concat(), "systemctl stop $unit\napt install\nsystemctl start $unit");
    all.has_acks = true;
    apply(&mut all, &NODES);
    all.is_healthy();
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn all_nodes_roll_back_to_spool_format_2_with_the_link_down() {
    let [roll_back, export] = [0, 1].map(|number| recipe("Roll back to 0.1.0", number));
    let mut all = running();
    prepare_rollback(&mut all, "4ca7728");
    lose_the_broker(&mut all, &AGENTS);
    all.run(&NODES, &roll_back);
    let export = export.replace("mq.example.net:61614", &all.broker_address("eu"));
    all.hosts["us"].shell(&export).unwrap_err();
    all.brokers["eu"].path.restore();
    let typo = all.hosts["us"].shell(&export.replace("--link eu", "--link typo")).unwrap_err();
    assert!(typo.contains("no link `typo`"), "{typo}");
    for site in AGENTS {
        all.hosts[site].shell(&export).unwrap();
    }
    all.delivers_without_alarm();
}
