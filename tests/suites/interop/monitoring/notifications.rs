//! One fault sends one notification. For each fault, promtool checks in virtual time which alerts fire and when, and a
//! real Alertmanager turns those alerts into notifications. Each fault has its own mesh, and all run at once.

use std::process::Command;

use serde_json::{Value, json};
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::servers::alertmanager::{AlertmanagerServer, bundled_alertmanager_config};
use tests::wait::{ok_if, poll_until};

use super::fault_series::Symptom::{
    AcksBlocked, ClockSlow, DropsMetrics, LinkDown, LinkStalled, ScrapeFails, SiteSilent,
};
use super::fault_series::{CARBON, END_TIME, SCRAPE_INTERVAL, Symptom, input_series};
use super::{WAIT_TIMEOUT, deploy_path, run_promtool};

/// A fault, and all alerts that it raises. Each entry is `SEVERITY ALERT AT_FAULT NODE...`.
struct FaultCase {
    name: &'static str,
    symptoms: &'static [Symptom],
    /// One entry per notification.
    notified: &'static [&'static str],
    inhibited: &'static [&'static str],
}

const FAULTS: &[FaultCase] = &[
    FaultCase {
        name: "carbon is dead or cut off",
        symptoms: &[LinkDown("c1", CARBON), LinkDown("c2", CARBON)],
        notified: &["critical DatabaseUnreached carbon:2003 c1 c2"],
        inhibited: &["warning LinkDown carbon:2003 c1 c2"],
    },
    FaultCase {
        name: "carbon hangs",
        symptoms: &[LinkStalled("c1", CARBON), LinkStalled("c2", CARBON)],
        notified: &["critical DatabaseUnreached carbon:2003 c1 c2"],
        inhibited: &["warning LinkStalled carbon:2003 c1 c2"],
    },
    FaultCase {
        name: "the broker is dead, hung or cut off, or rejects all passwords",
        symptoms: &[LinkDown("us", "eu"), LinkDown("sa", "eu"), LinkDown("c1", "eu"), LinkDown("c2", "eu")],
        notified: &["critical DatabaseUnreached eu c1 c2"],
        inhibited: &["warning LinkDown eu c1 c2", "critical LinkDown eu us sa"],
    },
    FaultCase {
        name: "the broker blocks publishers",
        symptoms: &[
            LinkStalled("us", "eu"),
            LinkStalled("sa", "eu"),
            SiteSilent("us"),
            SiteSilent("sa"),
            SiteSilent("dmz"),
        ],
        notified: &["critical DataLate eu us sa dmz"],
        inhibited: &[
            "critical LinkStalled eu us sa",
            "critical AgentSilent us us",
            "critical AgentSilent sa sa",
            "critical AgentSilent dmz dmz",
        ],
    },
    FaultCase {
        name: "the broker blocks publishers, and only the consumers notice",
        symptoms: &[
            AcksBlocked("c1"),
            AcksBlocked("c2"),
            SiteSilent("us"),
            SiteSilent("sa"),
            SiteSilent("dmz"),
        ],
        notified: &["critical DataLate eu us sa dmz"],
        inhibited: &[
            "critical AgentSilent us us",
            "critical AgentSilent sa sa",
            "critical AgentSilent dmz dmz",
        ],
    },
    FaultCase {
        name: "a site is dead, hung or cut off",
        symptoms: &[ScrapeFails("sa"), SiteSilent("sa")],
        notified: &["critical DataLate sa sa"],
        inhibited: &["critical Down sa sa", "critical AgentSilent sa sa"],
    },
    FaultCase {
        name: "a site has a wrong password or cannot reach the broker",
        symptoms: &[LinkDown("us", "eu"), SiteSilent("us")],
        notified: &["critical DataLate us us"],
        inhibited: &["critical LinkDown us us", "critical AgentSilent us us"],
    },
    FaultCase {
        name: "a site has a wrong clock",
        symptoms: &[ClockSlow("us")],
        notified: &["warning ClockWrong us us"],
        inhibited: &[],
    },
    FaultCase {
        name: "the DMZ is dead, hung or cut off, or has a wrong password",
        symptoms: &[SiteSilent("dmz")],
        notified: &["critical DataLate dmz dmz"],
        inhibited: &["critical AgentSilent dmz dmz"],
    },
    FaultCase {
        name: "the DMZ has a wrong clock",
        symptoms: &[ClockSlow("dmz")],
        notified: &["warning ClockWrong dmz dmz"],
        inhibited: &[],
    },
    FaultCase {
        name: "a consumer is dead, hung or cut off",
        symptoms: &[ScrapeFails("c2")],
        notified: &["warning Down c2 c2"],
        inhibited: &[],
    },
    FaultCase {
        name: "a consumer has a wrong password or cannot reach the broker",
        symptoms: &[LinkDown("c2", "eu")],
        notified: &["warning LinkDown c2 c2"],
        inhibited: &[],
    },
    FaultCase {
        name: "a consumer cannot reach carbon",
        symptoms: &[LinkDown("c2", CARBON)],
        notified: &["warning LinkDown c2 c2"],
        inhibited: &[],
    },
    FaultCase {
        name: "a consumer has a wrong clock",
        symptoms: &[ClockSlow("c2")],
        notified: &["warning ClockWrong c2 c2"],
        inhibited: &[],
    },
    FaultCase {
        name: "both consumers are dead",
        symptoms: &[ScrapeFails("c1"), ScrapeFails("c2")],
        notified: &["critical DatabaseUnreached c1 c1", "critical DatabaseUnreached c2 c2"],
        inhibited: &["warning Down c1 c1", "warning Down c2 c2"],
    },
    FaultCase {
        name: "carbon and a site are dead",
        symptoms: &[LinkDown("c1", CARBON), LinkDown("c2", CARBON), ScrapeFails("sa"), SiteSilent("sa")],
        notified: &["critical DatabaseUnreached carbon:2003 c1 c2", "critical Down sa sa"],
        inhibited: &["warning LinkDown carbon:2003 c1 c2"],
    },
    FaultCase {
        name: "carbon is dead and a site has a wrong password",
        symptoms: &[LinkDown("c1", CARBON), LinkDown("c2", CARBON), LinkDown("us", "eu"), SiteSilent("us")],
        notified: &["critical DatabaseUnreached carbon:2003 c1 c2", "critical LinkDown us us"],
        inhibited: &["warning LinkDown carbon:2003 c1 c2"],
    },
    FaultCase {
        name: "a consumer and the DMZ are dead",
        symptoms: &[ScrapeFails("c2"), SiteSilent("dmz")],
        notified: &["critical DataLate dmz dmz", "warning Down c2 c2"],
        inhibited: &["critical AgentSilent dmz dmz"],
    },
    FaultCase {
        name: "a site loses metrics during its outage",
        symptoms: &[LinkDown("us", "eu"), SiteSilent("us"), DropsMetrics("us")],
        notified: &["critical DataLate us us", "critical LosesMetrics us us"],
        inhibited: &["critical LinkDown us us", "critical AgentSilent us us"],
    },
];

/// The alerts of one entry in a [`FaultCase`].
struct AlertGroup {
    severity: &'static str,
    name: &'static str,
    at_fault: &'static str,
    nodes: Vec<&'static str>,
}

impl AlertGroup {
    fn parse(entry: &'static str) -> Self {
        let words: Vec<_> = entry.split(' ').collect();
        Self {
            severity: words[0],
            name: words[1],
            at_fault: words[2],
            nodes: words[3..].to_vec(),
        }
    }

    fn notification(&self) -> String {
        let receiver = if self.severity == "critical" { "page" } else { "ticket" };
        format!("{receiver} {} {}", self.name, self.at_fault)
    }
}

impl FaultCase {
    /// The labels of each alert.
    fn alerts(&self) -> Vec<Value> {
        let mut alerts = Vec::new();
        for entry in self.notified.iter().chain(self.inhibited) {
            let group = AlertGroup::parse(entry);
            for node in group.nodes {
                alerts.push(json!({
                    "alertname": format!("Packetboat{}", group.name),
                    "severity": group.severity,
                    "at_fault": group.at_fault,
                    "mesh": self.name,
                    "node": node,
                }));
            }
        }
        alerts
    }

    /// The promtool checks. A check without `exp_samples` expects an empty result.
    fn promtool_checks(&self) -> Vec<Value> {
        let end = format!("{END_TIME}s");
        let firing = |name: &str| {
            format!("ALERTS{{mesh='{}', alertstate='firing', alertname=~'Packetboat{name}'}}", self.name)
        };

        // Exactly the listed alerts fire, each starts once, and all resolve.
        let all = firing(".+");
        let starts = format!("count_over_time(({all} unless {all} offset {SCRAPE_INTERVAL}s)[{end}:])");
        let samples: Vec<_> = self.alerts().iter().map(promtool_sample).collect();
        let mut checks = vec![
            json!({
                "eval_time": end,
                "expr": format!("sum by (alertname, severity, at_fault, mesh, node) ({starts})"),
                "exp_samples": samples,
            }),
            json!({ "eval_time": end, "expr": all }),
        ];

        // No consequence fires before its cause, or outlives it.
        let cause = firing(AlertGroup::parse(self.notified[0]).name);
        for entry in self.inhibited {
            let consequence = firing(AlertGroup::parse(entry).name);
            let at_fault = AlertGroup::parse(entry).at_fault;
            let consequence = consequence.replace('}', &format!(", at_fault='{at_fault}'}}"));
            let uninhibited = format!("count_over_time(({consequence} unless on () {cause})[{end}:])");
            checks.push(json!({ "eval_time": end, "expr": uninhibited }));
        }
        checks
    }
}

fn promtool_sample(labels: &Value) -> Value {
    let pairs: Vec<_> = labels
        .as_object()
        .unwrap()
        .iter()
        .map(|(name, value)| format!("{name}={value}"))
        .collect();
    json!({ "labels": format!("{{{}}}", pairs.join(", ")), "value": 1 })
}

#[test]
fn consequences_fire_only_while_their_cause_does() {
    let series: Vec<_> = FAULTS
        .iter()
        .flat_map(|fault| input_series(fault.name, fault.symptoms))
        .collect();
    let checks: Vec<_> = FAULTS.iter().flat_map(FaultCase::promtool_checks).collect();
    let interval = format!("{SCRAPE_INTERVAL}s");
    let tests = json!({
        "rule_files": [deploy_path("prometheus/rules.yaml")],
        "evaluation_interval": interval,
        "tests": [{ "interval": interval, "input_series": series, "promql_expr_test": checks }],
    });

    let scratch = ScratchDir::new("fault-alerts");
    let file = scratch.write("tests.json", &tests.to_string());
    run_promtool(&["test", "rules", file.to_str().unwrap()], "");
}

#[test]
fn each_fault_sends_one_notification() {
    let port = TestPort::reserve();
    let webhook = TestPort::reserve();
    let config = bundled_alertmanager_config().replace("group_wait: ", "group_wait: 3s # ");
    let command = ChildProcess::command("prometheus-alertmanager");
    let mut alertmanager = AlertmanagerServer::start(command, &config, port.address(), webhook.listen());

    let url = format!("http://{}/api/v2/alerts", port.address());
    let alerts: Vec<_> = FAULTS
        .iter()
        .flat_map(FaultCase::alerts)
        .map(|labels| json!({ "labels": labels }))
        .collect();
    ureq::post(&url)
        .content_type("application/json")
        .send(json!(alerts).to_string())
        .unwrap();

    for fault in FAULTS {
        let mut expected: Vec<_> = fault
            .notified
            .iter()
            .map(|entry| AlertGroup::parse(entry).notification())
            .collect();
        expected.sort();
        poll_until(WAIT_TIMEOUT, fault.name, || {
            let notifications = alertmanager.receive_notifications(fault.name);
            ok_if(notifications == expected, format!("{notifications:?}"))
        });

        // No other notification can follow, because all remaining alerts are inhibited.
        let request = ureq::get(&url)
            .query("active", "false")
            .query("filter", format!("mesh={:?}", fault.name));
        let inhibited: Vec<Value> =
            serde_json::from_reader(request.call().unwrap().body_mut().as_reader()).unwrap();
        let expected_count: usize = fault
            .inhibited
            .iter()
            .map(|entry| AlertGroup::parse(entry).nodes.len())
            .sum();
        assert_eq!(inhibited.len(), expected_count, "{}: {inhibited:?}", fault.name);
    }
}

#[test]
fn the_configuration_is_valid_and_routes_only_packetboat_alerts() {
    let run_amtool = |arguments: &str| {
        let output = Command::new("amtool")
            .args(arguments.split(' '))
            .current_dir(deploy_path("alertmanager"))
            .output()
            .unwrap();
        assert!(output.status.success(), "{arguments}: {output:?}");
    };

    run_amtool("check-config alertmanager.yaml");
    for (labels, receiver) in [
        ("alertname=HostDown severity=critical", "default"),
        ("alertname=PacketboatSpoolFullIn4Hours severity=critical", "packetboat-page"),
        ("alertname=PacketboatSiteBehind severity=warning", "packetboat-ticket"),
        ("alertname=PacketboatWatchdog severity=none", "packetboat-watchdog"),
    ] {
        run_amtool(&format!(
            "config routes test --config.file=alertmanager.yaml --verify.receivers={receiver} {labels}"
        ));
    }
}
