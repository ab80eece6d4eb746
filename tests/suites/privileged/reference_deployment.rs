//! Checks the status and alerts of the reference deployment, with and without faults.

#![expect(clippy::disallowed_methods, reason = "the processes run in real time")]
#![expect(clippy::print_stderr, reason = "the timelines are the result of the rehearsal")]

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::scratch::Scratch;
use tests::wait::{until_every, when};
use tests::{programs, short_or_full};

use crate::reference_hosts::{AGENTS, NODES, ReferenceHosts};
use crate::site::LIMIT;

const EU: &[&str] = &["mq", "consumer-1", "consumer-2", "graphite"];
/// The slowest of the expected alerts takes six minutes to fire.
const NOTICED_WITHIN: Duration = Duration::from_secs(8 * 60);
const LOOK_EVERY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum Fault {
    Cut(&'static str, &'static [&'static str]),
    Kill(&'static str),
}

/// Each fault, with the expected `status --check` text and the alert that must fire.
const LINK_FAULTS: [(Fault, &str, &str); 5] = [
    (Fault::Cut("sa", EU), "site sa: stalled", "DataLate sa"),
    (Fault::Cut("us", &["mq"]), "us, link eu", "DataLate us"),
    (Fault::Cut("dmz", &["mq"]), "site dmz: stalled", "DataLate dmz"),
    (Fault::Cut("consumer-2", &["mq"]), "consumer-2, link consumer-2", "LinkDown consumer-2"),
    // Prometheus runs on that host too.
    (Fault::Cut("consumer-2", &["graphite"]), "consumer-2, link consumer-2", "Down consumer-2"),
];
const PROCESS_FAULTS: [(Fault, &str, &str); 5] = [
    (Fault::Kill("consumer-2"), "consumer consumer-2 is dead", "Down consumer-2"),
    (Fault::Kill("us"), "agent us is dead", "DataLate us"),
    (Fault::Kill("dmz"), "site dmz: stalled", "DataLate dmz"),
    (Fault::Kill("mq"), "cannot reach mq.example.net", "DatabaseUnreached consumer-1"),
    (Fault::Kill("graphite"), "no metric reaches Graphite", "DatabaseUnreached consumer-1"),
];

fn eventually(what: &str, probe: impl FnMut() -> Result<(), String>) {
    until_every(LOOK_EVERY, NOTICED_WITHIN, what, probe);
}

fn shows(deployment: &ReferenceHosts<'_>, words: &[&str]) {
    eventually(&words.join(", "), || {
        let check = deployment.check();
        when(words.iter().all(|word| check.contains(word)), check)
    });
}

fn becomes_healthy(deployment: &ReferenceHosts<'_>) {
    eventually("a healthy deployment", || {
        let check = deployment.check();
        let alerts = deployment.alerts();
        let recent_watermarks =
            deployment.query("packetboat_complete_until_timestamp_seconds > time() - 60").len();

        let is_healthy = check.starts_with("PACKETBOAT OK") && alerts.is_empty() && recent_watermarks == 6;
        when(is_healthy, format!("{check} {alerts:?}"))
    });
}

/// Injects each fault in turn, and prints a timeline of what the operator sees. No metric may be lost.
fn rehearse(deployment: &mut ReferenceHosts<'_>, faults: &[(Fault, &str, &str)]) {
    for (number, &(fault, words, alert)) in faults.iter().enumerate() {
        becomes_healthy(deployment);
        match fault {
            Fault::Cut(host, others) => deployment.cut(host, others),
            Fault::Kill(host) => drop(deployment.running.remove(host)),
        }

        let running_agents: Vec<_> =
            AGENTS.into_iter().filter(|agent| deployment.running.contains_key(agent)).collect();
        for agent in &running_agents {
            deployment.send(agent, &format!("{agent}.fault{number}"));
        }

        let started_at = Instant::now();
        let mut last_state = None;
        eventually(&format!("{fault:?}"), || {
            let check = deployment.check();
            let alerts = deployment.alerts();

            // The timeline lists only changes.
            let headline: String = check.split([':', '|']).take(2).collect();
            let state = Some((headline, alerts.clone()));
            if state != last_state {
                let seconds = started_at.elapsed().as_secs();
                let line = check.lines().next().unwrap();
                eprintln!("{fault:?} after {seconds} s: {line} {alerts:?}");
                last_state = state;
            }

            let is_reported = check.starts_with("PACKETBOAT CRITICAL") && check.contains(words);
            when(is_reported && alerts.contains(alert), check)
        });

        if let Some(site) = words.strip_prefix("site ").and_then(|rest| rest.strip_suffix(": stalled")) {
            assert_eq!(deployment.level_on_page(site), "critical");
            assert!(deployment.check().contains("waiting=U"));
            assert_eq!(
                ["Sites stalled", "Links down", "Backlog"].map(|title| deployment.panel(title)),
                [Some(1.0), None, None]
            );
        }

        match fault {
            Fault::Cut(..) => deployment.restore_links(),
            Fault::Kill(host) => deployment.start(host),
        }
        becomes_healthy(deployment);
        for agent in &running_agents {
            deployment.wait_for_metric(&format!("{agent}.fault{number}"));
        }
    }
}

#[test]
fn every_cut_link_shows_in_the_eu() {
    let scratch = Scratch::new("reference-links");
    let mut deployment = ReferenceHosts::install(&scratch);
    for node in NODES {
        deployment.start(node);
    }

    becomes_healthy(&deployment);
    deployment.on("consumer-1").shows(&deployment.script("5. Start the nodes", 1), "4 of 5 nodes responding");
    assert_eq!(["Sites stalled", "Links down"].map(|title| deployment.panel(title)), [Some(0.0); 2]);
    assert!(deployment.panel("Backlog").is_some(), "the DMZ agent reports its backlog through the broker");

    rehearse(&mut deployment, &LINK_FAULTS[..short_or_full(1, LINK_FAULTS.len())]);
}

#[test]
fn every_dead_process_shows_in_the_eu() {
    let scratch = Scratch::new("reference-processes");
    let mut deployment = ReferenceHosts::install(&scratch);
    for node in NODES {
        if node != "dmz" {
            deployment.start(node);
        }
    }

    assert!(!deployment.check().starts_with("PACKETBOAT OK"), "nobody has seen the DMZ agent");
    shows(&deployment, &["CRITICAL", "site dmz: stalled"]);
    eventually("the alert", || when(deployment.alerts().contains("DataLate dmz"), deployment.check()));

    deployment.start("dmz");
    rehearse(&mut deployment, short_or_full(&[][..], &PROCESS_FAULTS[..]));
    becomes_healthy(&deployment);

    // The DMZ host is reinstalled, with a topology that does not fit its disk.
    deployment.running.remove("dmz");
    deployment.on("dmz").run("rm -r /var/lib/packetboat/dmz/*; sed -i '/host: dmz/a\\    spool: { max_size: 99GiB }' /etc/packetboat/topology.yaml");
    deployment.start("dmz");
    shows(&deployment, &["WARNING", "agent dmz: its spool was replaced", "dmz, spool: the disk has only"]);
    deployment.on("consumer-2").shows("packetboat outages", "its spool was replaced");
    deployment.on("consumer-2").shows("packetboat audit || true", "dmz: UNVERIFIED");
    eventually("the alert", || when(deployment.alerts().contains("DataUnverified dmz"), deployment.check()));
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn reloads_restarts_and_older_nodes_raise_nothing() {
    let released = programs::released("7ddb9be");
    let scratch = Scratch::new("reference-healthy");
    let mut deployment = ReferenceHosts::install(&scratch);

    // Release 0.2.0 does not know this key.
    for node in NODES {
        deployment.on(node).run("sed -i '/acks:/d' /etc/packetboat/topology.yaml");
    }
    for node in ["sa", "consumer-2"] {
        deployment.downgrade(node, &released);
    }
    for node in NODES {
        deployment.start(node);
    }
    becomes_healthy(&deployment);

    let (restarts, restart_interval) =
        short_or_full((5, Duration::from_secs(10)), (20, Duration::from_secs(180)));
    for node in NODES.into_iter().cycle().take(restarts) {
        for name in NODES {
            deployment.running.get_mut(name).unwrap().signal(Signal::HUP);
        }
        assert!(deployment.running.remove(node).unwrap().terminate(LIMIT).success());
        deployment.start(node);

        let restarted_at = Instant::now();
        eventually("the next restart", || {
            let check = deployment.check();
            let alerts = deployment.alerts();
            assert!(
                check.starts_with("PACKETBOAT OK") && alerts.is_empty(),
                "after {node}: {check} {alerts:?}"
            );
            when(restarted_at.elapsed() >= restart_interval, check)
        });
    }

    // The broker gets a certificate that expires tomorrow.
    let certificates =
        deployment.script("3. Create certificates and passcodes", 0).replace("-days 365 ", "-days 1 ");
    let script = certificates.replace("$new -days 3650", ": ") + "cp mq.pem mq.key /etc/rabbitmq/";
    deployment.on("mq").run(&script);
    deployment.running.remove("mq");
    deployment.start("mq");

    shows(&deployment, &["WARNING", "certificate of mq.example.net:61614: expires in"]);
    let alert = "ALERTS{alertname='PacketboatNextHopCertificateExpires'}";
    eventually(alert, || when(!deployment.query(alert).is_empty(), deployment.check()));
}
