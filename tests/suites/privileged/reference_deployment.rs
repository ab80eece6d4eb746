//! Checks the status, alerts and notifications of the reference deployment, with and without faults.

#![expect(clippy::disallowed_methods, reason = "the processes run in real time")]

use std::time::{Duration, Instant};

use rustix::process::Signal;
use tests::checks::whisper::WhisperDir;
use tests::manual::{ManualPage, REPOSITORY_ROOT};
use tests::scratch::ScratchDir;
use tests::wait::{ok_if, poll_with_interval};
use tests::{programs, short_or_full};

use crate::reference_hosts::{AGENTS, NODES, ReferenceHosts};
use crate::site::WAIT_TIMEOUT;

const EU_HOSTS: &[&str] = &["mq", "consumer-1", "consumer-2", "graphite", "monitor"];
/// The slowest of the expected notifications takes eight minutes.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const POLL_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy)]
enum DeploymentFault {
    Cut(&'static str, &'static [&'static str]),
    Kill(&'static str),
}

/// Each fault, with the expected `status --check` text and the only notification.
const LINK_FAULTS: [(DeploymentFault, &str, &str); 5] = [
    (DeploymentFault::Cut("sa", EU_HOSTS), "site sa: stalled", "page DataLate sa"),
    (DeploymentFault::Cut("us", &["mq"]), "us, link mq", "page DataLate us"),
    (DeploymentFault::Cut("dmz", &["mq"]), "site dmz: stalled", "page DataLate dmz"),
    (
        DeploymentFault::Cut("consumer-2", &["mq"]),
        "consumer-2, link consumer-2",
        "ticket LinkDown consumer-2",
    ),
    (
        DeploymentFault::Cut("consumer-2", &["graphite"]),
        "consumer-2, link consumer-2",
        "ticket LinkDown consumer-2",
    ),
];
const PROCESS_FAULTS: [(DeploymentFault, &str, &str); 5] = [
    (
        DeploymentFault::Kill("graphite"),
        "no metric reaches Graphite",
        "page DatabaseUnreached graphite.example.net:2003",
    ),
    (DeploymentFault::Kill("consumer-2"), "consumer consumer-2 is down", "ticket Down consumer-2"),
    (DeploymentFault::Kill("us"), "agent us is down", "page DataLate us"),
    (DeploymentFault::Kill("dmz"), "site dmz: stalled", "page DataLate dmz"),
    (DeploymentFault::Kill("mq"), "cannot reach mq.example.net", "page DatabaseUnreached mq"),
];

fn poll_until(what: &str, probe: impl FnMut() -> Result<(), String>) {
    poll_with_interval(POLL_INTERVAL, DETECTION_TIMEOUT, what, probe);
}

fn wait_for_status_text(deployment: &ReferenceHosts<'_>, words: &[&str]) {
    poll_until(&words.join(", "), || {
        let check = deployment.run_status_check();
        ok_if(words.iter().all(|word| check.contains(word)), check)
    });
}

fn wait_until_healthy(deployment: &ReferenceHosts<'_>) {
    poll_until("a healthy deployment", || {
        let check = deployment.run_status_check();
        let alerts = deployment.alerts();
        let recent_watermarks = deployment
            .query_prometheus("packetboat_complete_until_timestamp_seconds > time() - 60")
            .len();

        let is_healthy = check.starts_with("PACKETBOAT OK") && alerts.is_empty() && recent_watermarks == 6;
        ok_if(is_healthy, format!("{check} {alerts:?}"))
    });
}

/// Waits until each agent has been reporting for more than a minute, which it needs for an outlook.
fn wait_for_measured_rates(deployment: &ReferenceHosts<'_>) {
    let query = "group by (node) (packetboat_node_spool_capacity_seconds offset 90s)";
    poll_until(query, || {
        let agents = deployment.query_prometheus(query);
        ok_if(agents.len() == AGENTS.len(), format!("{agents:?}"))
    });
}

/// Injects each fault in turn, and prints a timeline of what the operator sees. No metric may be lost.
fn rehearse_faults(deployment: &mut ReferenceHosts<'_>, faults: &[(DeploymentFault, &str, &str)]) {
    for (number, &(fault, words, notification)) in faults.iter().enumerate() {
        wait_until_healthy(deployment);
        let mut alertmanager = deployment.start_alertmanager();
        match fault {
            DeploymentFault::Cut(host, others) => deployment.cut_links(host, others),
            DeploymentFault::Kill(host) => drop(deployment.main_processes.remove(host)),
        }

        let running_agents: Vec<_> = AGENTS
            .into_iter()
            .filter(|agent| deployment.main_processes.contains_key(agent))
            .collect();
        for agent in &running_agents {
            deployment.send(agent, &format!("{agent}.fault{number}"));
        }

        let started_at = Instant::now();
        let mut last_state = None;
        poll_until(&format!("{fault:?}"), || {
            let check = deployment.run_status_check();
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
            let is_notified = !alertmanager.receive_notifications("acme").is_empty();
            ok_if(is_reported && is_notified, check)
        });
        eprintln!("{fault:?} after {} s: notified", started_at.elapsed().as_secs());

        if let Some(site) = words
            .strip_prefix("site ")
            .and_then(|rest| rest.strip_suffix(": stalled"))
        {
            let node = deployment.mesh_page_node(site);
            assert_eq!([&node["level"], &node["condition"]], ["critical", "stalled"]);
            assert!(node["estimate"]["full_seconds"].is_u64(), "{node}");
            assert_eq!(node["backlog"]["source"], "estimated", "{node}");
            assert!(!deployment.run_status_check().contains("waiting=U"));
            assert!(deployment.run_status_check().contains("is cut off or down. Spool "));
            assert!(alertmanager.has_description_with("Estimated time until its spool is full: "));
            assert!(deployment.panel_value("Backlog").is_some_and(|metrics| metrics > 0.0));
            assert_eq!(
                ["Sites stalled", "Links down", "Lost (scraped nodes)"]
                    .map(|title| deployment.panel_value(title)),
                [Some(1.0), None, None]
            );
        }

        match fault {
            DeploymentFault::Cut(..) => deployment.restore_links(),
            DeploymentFault::Kill(host) => deployment.start(host),
        }
        wait_until_healthy(deployment);
        for agent in &running_agents {
            deployment.wait_for_metric(&format!("{agent}.fault{number}"));
        }
        assert_eq!(alertmanager.receive_notifications("acme"), [notification], "{fault:?}");

        // An alert about another component could still be waiting in Alertmanager.
        let at_fault = notification.rsplit(' ').next().unwrap();
        let seconds = started_at.elapsed().as_secs();
        let others = deployment.query_prometheus(&format!(
            "last_over_time(ALERTS{{alertstate='firing', at_fault!~'{at_fault}|'}}[{seconds}s])"
        ));
        assert!(others.is_empty(), "{fault:?}: {others:?}");
    }
}

#[test]
fn every_cut_link_shows_in_the_eu() {
    let scratch = ScratchDir::new("reference-links");
    let mut deployment = ReferenceHosts::install(&scratch);
    for node in NODES {
        deployment.start(node);
    }

    wait_until_healthy(&deployment);
    deployment.site("consumer-1").wait_for_output(
        &deployment.script("9. Check the result", 1),
        "5 nodes: 4 responding, 1 heard indirectly",
    );
    assert_eq!(["Sites stalled", "Links down"].map(|title| deployment.panel_value(title)), [Some(0.0); 2]);
    assert!(
        deployment.panel_value("Backlog").is_some(),
        "the DMZ agent reports its backlog through the broker"
    );

    wait_for_measured_rates(&deployment);

    rehearse_faults(&mut deployment, &LINK_FAULTS[..short_or_full(1, LINK_FAULTS.len())]);
}

/// Fills a small spool at a steady rate. That takes ten minutes, so only `tests/run --full` includes this test.
#[test]
fn the_countdown_of_a_cut_off_site_matches_the_real_time() {
    let scratch = ScratchDir::new("reference-countdown");
    let edit = "/^  sa:/s/host:/spool: { max_size: 16MiB }, &/";
    let mut deployment = ReferenceHosts::install_with_edit(&scratch, edit);
    for node in NODES {
        deployment.start(node);
    }

    let sender = format!("python3 -B {REPOSITORY_ROOT}/tests/fixtures/clients/steady_sender.py");
    let _sender = deployment.site("sa").start("sender", &sender);
    wait_for_measured_rates(&deployment);
    wait_until_healthy(&deployment);

    let mut alertmanager = deployment.start_alertmanager();
    deployment.cut_links("sa", EU_HOSTS);
    let cut_at = Instant::now();
    wait_for_status_text(&deployment, &["site sa: stalled", "an estimated", "Spool full in about"]);

    // The countdown continues after both consumers have restarted.
    for name in ["consumer-1", "consumer-2"] {
        let consumer = deployment.main_processes.remove(name);
        assert!(consumer.unwrap().terminate(WAIT_TIMEOUT).success());
        deployment.start(name);
    }
    let remaining_seconds = poll_with_interval(POLL_INTERVAL, DETECTION_TIMEOUT, "the estimate", || {
        deployment.mesh_page_node("sa")["estimate"]["full_seconds"]
            .as_f64()
            .ok_or("none")
    });
    let predicted_seconds = cut_at.elapsed().as_secs_f64() + remaining_seconds;

    poll_until("a full spool", || {
        let check = deployment.site("sa").run("packetboat status --check || true");
        ok_if(check.contains("producers are blocked"), check)
    });
    let real_seconds = cut_at.elapsed().as_secs_f64();
    eprintln!("predicted {predicted_seconds:.0} s until the spool is full; it took {real_seconds:.0} s");

    wait_for_status_text(&deployment, &["spool of sa: probably full"]);
    poll_until("the second notification", || {
        let notifications = alertmanager.receive_notifications("acme");
        ok_if(
            notifications == ["page DataLate sa", "page SpoolEstimatedFull sa"],
            format!("{notifications:?}"),
        )
    });
    assert!(alertmanager.has_description_with("Estimated time until its spool is full: "));
    assert_eq!(deployment.panel_value("Silent sites: time left (estimated)"), Some(0.0));
    assert!((0.75..1.25).contains(&(predicted_seconds / real_seconds)));
}

#[test]
fn every_dead_process_shows_in_the_eu() {
    let scratch = ScratchDir::new("reference-processes");
    let mut deployment = ReferenceHosts::install(&scratch);
    for node in NODES {
        if node != "dmz" {
            deployment.start(node);
        }
    }

    assert!(!deployment.run_status_check().starts_with("PACKETBOAT OK"), "nobody has seen the DMZ agent");
    wait_for_status_text(&deployment, &["CRITICAL", "site dmz: stalled"]);
    poll_until("the alert", || {
        ok_if(deployment.alerts().contains("DataLate dmz"), deployment.run_status_check())
    });

    deployment.start("dmz");
    rehearse_faults(&mut deployment, &PROCESS_FAULTS[..short_or_full(1, PROCESS_FAULTS.len())]);
    wait_until_healthy(&deployment);

    // The DMZ host is reinstalled, with a topology that does not fit its disk.
    deployment.main_processes.remove("dmz");
    deployment.site("dmz").run("rm -r /var/lib/packetboat/dmz/*; sed -i 's/host: dmz/spool: { max_size: 99GiB }, &/' /etc/packetboat/topology.yaml");
    deployment.start("dmz");
    wait_for_status_text(
        &deployment,
        &["WARNING", "agent dmz: its spool was replaced", "dmz, spool: the disk has only"],
    );
    deployment
        .site("consumer-2")
        .wait_for_output("packetboat outages", "its spool was replaced");
    deployment
        .site("consumer-2")
        .wait_for_output("packetboat audit || true", "dmz: UNVERIFIED");
    poll_until("the alert", || {
        ok_if(deployment.alerts().contains("DataUnverified dmz"), deployment.run_status_check())
    });
}

#[test]
#[cfg_attr(without = "released", ignore)]
fn reloads_restarts_and_older_nodes_raise_nothing() {
    let released = programs::previous_release();
    let scratch = ScratchDir::new("reference-healthy");
    let mut deployment = ReferenceHosts::install_with_edit(&scratch, "/verify_senders/d");

    for node in ["sa", "consumer-2"] {
        deployment.downgrade(node, &released);
    }
    for node in NODES {
        deployment.start(node);
    }
    wait_until_healthy(&deployment);

    let (restarts, restart_interval) =
        short_or_full((5, Duration::from_secs(10)), (20, Duration::from_secs(180)));
    for node in NODES.into_iter().cycle().take(restarts) {
        for name in NODES {
            deployment.main_processes.get_mut(name).unwrap().signal(Signal::HUP);
        }
        assert!(
            deployment
                .main_processes
                .remove(node)
                .unwrap()
                .terminate(WAIT_TIMEOUT)
                .success()
        );
        deployment.start(node);

        let restarted_at = Instant::now();
        poll_until("the next restart", || {
            let check = deployment.run_status_check();
            let alerts = deployment.alerts();
            assert!(
                check.starts_with("PACKETBOAT OK") && alerts.is_empty(),
                "after {node}: {check} {alerts:?}"
            );
            ok_if(restarted_at.elapsed() >= restart_interval, check)
        });
    }

    // The broker gets a certificate that expires tomorrow.
    deployment.site("mq").run(
        "openssl req -x509 -days 1 -subj /CN=mq -CA bundles/secrets/ca.pem -CAkey bundles/secrets/ca.key \
         -key /etc/rabbitmq/packetboat/key.pem -out /etc/rabbitmq/packetboat/cert.pem \
         -addext subjectAltName=DNS:mq.example.net -addext basicConstraints=CA:FALSE",
    );
    deployment.main_processes.remove("mq");
    deployment.start("mq");

    wait_for_status_text(&deployment, &["WARNING", "certificate of mq.example.net:61614: expires in"]);
    let alert = "ALERTS{alertname='PacketboatNextHopCertificateExpires'}";
    poll_until(alert, || {
        ok_if(!deployment.query_prometheus(alert).is_empty(), deployment.run_status_check())
    });
}

/// Follows the manual's recipe during a cut.
#[test]
fn a_local_copy_gets_fresh_and_earlier_metrics() {
    let recipe = ManualPage::from_docs("reference/rules.md").section("Keep a local Graphite at a site");
    let [install, entry, fill] = &recipe.code_blocks()[..] else {
        panic!("the recipe has three steps");
    };

    let scratch = ScratchDir::new("reference-copy");
    let mut deployment = ReferenceHosts::install(&scratch);
    for node in NODES {
        deployment.start(node);
    }
    deployment.send("us", "us.delivered");
    deployment.wait_for_metric("us.delivered");
    deployment.cut_links("us", EU_HOSTS);
    deployment.send("us", "us.waiting");

    deployment.site("us").run(&install.text);
    let _carbon = deployment.start_carbon("us", 2103);

    scratch.write("entry.yaml", &entry.text.replace("agents:\n", ""));
    deployment.site("web").run(
        "sed -i -e '/^  us:/{r entry.yaml' -e 'd}' topology.yaml && packetboat bundle create && cp bundles/us.tar us/",
    );
    deployment
        .site("us")
        .run("packetboat bundle install --no-start us/us.tar");
    deployment.main_processes.get_mut("us").unwrap().signal(Signal::HUP);
    deployment
        .site("us")
        .wait_for_output("packetboat spool status", "local");

    deployment.send("us", "us.fresh");
    deployment.site("us").run(&fill.text);
    let whisper = WhisperDir::new(scratch.path().join("us/lib/graphite/whisper"));
    for metric in ["us.delivered", "us.waiting", "us.fresh"] {
        poll_until(metric, || {
            ok_if(whisper.first_point(metric).is_some_and(|(_, value)| value == 1.0), metric.to_owned())
        });
    }

    let check = |site: &str| format!("packetboat status --check --site {site} || true");
    let consumer = deployment.site("consumer-1");
    consumer.wait_for_output(&check("sa"), "PACKETBOAT OK - site sa: no problems");
    poll_until("the cut-off site", || {
        let output = consumer.run(&check("us"));
        ok_if(output.starts_with("PACKETBOAT CRITICAL - site us: "), output)
    });
}
