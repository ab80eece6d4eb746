//! Tests the Prometheus, Grafana and graphite-web files in `deploy/`. The real programs use them to monitor a mesh in
//! which one link is down.

mod dashboards;
mod discovery;
mod fault_series;
mod loaded_mesh;
mod mesh;
mod notifications;
mod rendering;
mod values;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use serde_json::Value;
use tests::clients::load::send_lines;
use tests::points::now_seconds;
use tests::servers::carbon::CarbonCache;
use tests::servers::carbon::web::GraphiteWebServer;
use tests::servers::prometheus::{PrometheusServer, PrometheusVersion};
use tests::wait::{ok_if, poll_until};

use dashboards::Dashboard;
use mesh::{CUT_LINK, MonitoredMesh};

/// An agent sends its self-metrics to Graphite once a minute.
const WAIT_TIMEOUT: Duration = Duration::from_secs(240);

/// The path of a file in `deploy/`.
fn deploy_path(file: &str) -> PathBuf {
    PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy")).join(file)
}

/// Runs promtool with `input`, and fails if it complains.
fn run_promtool(arguments: &[&str], input: &str) {
    let mut command = Command::new("promtool");
    // With the default setting, the rule tests spend much of their time in garbage collection.
    command.env("GOGC", "800");
    command.args(arguments).current_dir(deploy_path("prometheus"));

    let mut promtool = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    promtool.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = promtool.wait_with_output().unwrap();

    let outputs = [output.stdout, output.stderr].map(|text| String::from_utf8(text).unwrap());
    assert!(output.status.success(), "{outputs:?}");
    assert!(input.is_empty() || outputs == ["", ""], "{outputs:?}");
}

#[test]
fn each_alert_fires_resolves_and_survives_a_failed_scrape() {
    run_promtool(&["check", "rules", "--lint=all", "--lint-fatal", "rules.yaml", "watchdog.yaml"], "");
    run_promtool(&["test", "rules", "tests.yaml", "long-outage-tests.yaml"], "");
}

#[test]
#[cfg_attr(without = "testing", ignore)]
fn every_query_finds_data_in_a_mesh_with_a_cut_link() {
    let mut mesh = MonitoredMesh::start();
    let start = |version| {
        PrometheusServer::start(version, &mesh.http_addresses(), &deploy_path("prometheus/rules.yaml"))
    };
    let servers: Vec<PrometheusServer> = PrometheusVersion::all().into_iter().map(start).collect();

    for prometheus in &servers {
        assert_every_query_finds_data(&mesh, prometheus);
    }
    for page in &mesh.scrape_nodes() {
        run_promtool(&["check", "metrics"], page);
    }

    // A static target list contains no node names, and a dead node cannot report its name.
    for prometheus in &servers {
        let name = "job_instance:packetboat_node:info{node='graphite'}";
        poll_until(WAIT_TIMEOUT, "the name of the consumer", || {
            ok_if(!prometheus.query(name).is_empty(), name)
        });
    }
    mesh.kill_consumer();
    for prometheus in &servers {
        let down = wait_for_alert(prometheus, &[("alertname", "PacketboatDown"), ("node", "graphite")]);
        assert_eq!(down["labels"]["mesh"], "test");
    }
}

fn assert_every_query_finds_data(mesh: &MonitoredMesh, prometheus: &PrometheusServer) {
    let dashboards = ["mesh", "node"].map(Dashboard::read);
    let panel_queries = dashboards
        .iter()
        .flat_map(Dashboard::panels)
        .flat_map(|panel| panel.queries("expr"));
    let rules = prometheus.rules();
    let rule_queries = rules.iter().map(|rule| rule["query"].as_str().unwrap().to_owned());
    let (error_queries, mut missing): (Vec<String>, Vec<String>) = panel_queries
        .map(|query| expand_variables(&query))
        .chain(rule_queries)
        .partition(|query| is_error_query(query));

    poll_until(WAIT_TIMEOUT, "data for every query", || {
        mesh.send_metrics();
        missing.retain(|query| prometheus.query(query).is_empty());
        ok_if(missing.is_empty(), missing.join("\n"))
    });
    // These queries may return nothing, but they must be valid.
    for query in &error_queries {
        prometheus.query(query);
    }

    let down = wait_for_alert(prometheus, &[("to", CUT_LINK)]);
    assert_eq!(down["labels"]["alertname"], "PacketboatLinkDown");
    let description = down["annotations"]["description"].as_str().unwrap();
    assert!(description.starts_with("Link archive on edge is not delivering."), "{description}");

    let failing = prometheus.query(&format!("packetboat_next_hop_failing{{to='{CUT_LINK}'}} == 1"));
    assert_eq!(failing.len(), 1, "{failing:?}");

    for panel in dashboards.iter().flat_map(Dashboard::panels) {
        for target in panel.json["targets"].as_array().unwrap() {
            let legend = target["legendFormat"].as_str().unwrap_or_default();
            assert!(!legend.contains("{{instance}}"), "a legend shows an address: {target}");

            let results = prometheus.query(&expand_variables(target["expr"].as_str().unwrap()));
            let is_named = |series: &Value| {
                ["edge", "eu", "graphite"]
                    .iter()
                    .any(|node| series["metric"]["node"] == *node)
            };
            assert!(!legend.contains("{{node}}") || results.iter().all(is_named), "{target}: {results:?}");
        }
    }

    for dashboard in &dashboards {
        let choices = prometheus.query(&expand_variables(dashboard.node_dropdown_query()));
        assert!(choices.iter().any(|choice| choice["metric"]["node"] == "edge"), "{choices:?}");
    }
}

/// Waits for an alert that has these `labels`.
fn wait_for_alert(prometheus: &PrometheusServer, labels: &[(&str, &str)]) -> Value {
    poll_until(WAIT_TIMEOUT, &format!("an alert with {labels:?}"), || {
        let alerts: Vec<Value> = prometheus.rules().iter().flat_map(active_alerts).collect();
        let matching_alert = alerts
            .iter()
            .find(|alert| labels.iter().all(|&(label, value)| alert["labels"][label] == value))
            .cloned();
        matching_alert.ok_or_else(|| format!("{alerts:?}"))
    })
}

/// The pending and firing alerts of a rule.
fn active_alerts(rule: &Value) -> Vec<Value> {
    rule["alerts"].as_array().cloned().unwrap_or_default()
}

/// Replaces the variables of a dashboard, as Grafana does.
fn expand_variables(query: &str) -> String {
    let query = query.replace("$__rate_interval", "10s").replace("$__range", "1m");
    query.replace("$job", ".+").replace("$instance", ".+")
}

/// Whether the query returns nothing while the mesh is healthy.
fn is_error_query(query: &str) -> bool {
    let compares =
        ["> ", ">= ", "< ", "== 0", "== 1", "state=\"stalled\"", "packetboat_wrong_clock", "_estimated_"]
            .iter()
            .any(|comparison| query.contains(comparison));
    let needs_copy_link = query.contains("link_copy_info\"}");
    let needs_unscraped_agents = query.ends_with("kind=\"agent\"}") && query.contains(" unless on () ");
    needs_copy_link || needs_unscraped_agents || (compares && !query.ends_with("or vector(0)"))
}

#[test]
fn each_alert_leads_to_its_panel_and_to_its_section_of_the_runbook() {
    let prometheus =
        PrometheusServer::start(PrometheusVersion::Two, &[], &deploy_path("prometheus/rules.yaml"));
    let runbook = std::fs::read_to_string(deploy_path("../docs/runbook.md")).unwrap();
    let manual = std::fs::read_to_string(deploy_path("../docs/monitoring.md")).unwrap();
    let paging_alerts = manual
        .split("\n### ")
        .find(|section| section.starts_with("Which alerts wake someone"))
        .unwrap();
    let mut sections: Vec<&str> = runbook.split("\n## ").skip(1).collect();
    let panels: Vec<String> = ["mesh", "node"]
        .iter()
        .flat_map(|name| Dashboard::read(name).panel_urls())
        .collect();

    for alert in prometheus.rules().iter().filter(|rule| rule["type"] == "alerting") {
        let name = alert["name"].as_str().unwrap();
        let annotations = &alert["annotations"];
        let section = sections
            .iter()
            .position(|section| section.lines().next() == Some(name));
        let section = sections.remove(section.unwrap_or_else(|| panic!("no section for {name}")));

        let commands = section
            .split("```")
            .nth(1)
            .map_or(0, |commands| commands.lines().count() - 1);
        assert_eq!(commands, 3, "the commands for {name}");
        for part in ["**Meaning:** ", "**Impact:** ", "**Resolution:** "] {
            assert!(section.contains(part), "{name} lacks {part}");
        }

        let description = annotations["description"].as_str().unwrap();
        assert!(description.contains("$labels.node"), "{name} does not name its node");

        let summary = annotations["summary"].as_str().unwrap();
        assert!(summary.contains("$labels."), "the summary of {name} names no component");

        let can_page = alert["labels"]["severity"] != "warning";
        let is_listed = paging_alerts.contains(&format!("`{}`", name.trim_start_matches("Packetboat")));
        assert_eq!(is_listed, can_page, "the manual has the wrong severity for {name}");

        let [runbook, panel] = ["runbook_url", "dashboard_url"].map(|key| annotations[key].as_str().unwrap());
        assert!(
            runbook.ends_with(&format!("/docs/runbook.md{{{{ end }}}}#{}", name.to_lowercase())),
            "{runbook}"
        );
        let panel = panel.trim_end_matches("{{ end }}").split('&').next().unwrap();
        assert!(panels.iter().any(|address| panel.ends_with(address)), "no panel {panel}");
    }

    assert_eq!(sections, [""; 0], "sections without an alert");
}

#[test]
fn graphite_web_draws_every_graph() {
    let mesh = MonitoredMesh::start();
    poll_until(WAIT_TIMEOUT, "the figures of both agents in carbon", || {
        let file = |agent| {
            mesh.carbon
                .whisper()
                .metric_path(&format!("carbon.packetboat.{agent}.accepted"))
        };
        let missing: Vec<PathBuf> = ["edge", "eu"]
            .map(file)
            .into_iter()
            .filter(|file| !file.exists())
            .collect();
        ok_if(missing.is_empty(), format!("{missing:?}"))
    });

    let dashboard = Dashboard::read("graphite");
    let targets = dashboard
        .panels()
        .into_iter()
        .flat_map(|panel| panel.queries("target"));
    let mut draw = Command::new("/usr/bin/python3");
    draw.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/graphite/draw.py"))
        .arg(mesh.carbon.storage_dir());
    draw.arg(deploy_path("graphite-web/packetboat.json"))
        .args(targets.map(|target| target.replace("$node", "*")));

    poll_until(WAIT_TIMEOUT, "values in every graph", || {
        let output = draw.output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        let graphs = String::from_utf8(output.stdout).unwrap();
        ok_if(!graphs.lines().any(|graph| graph.starts_with("0 ")), graphs)
    });
}

#[test]
fn dropped_by_carbon_shows_the_counters_of_both_carbons() {
    let carbon = CarbonCache::start();
    let web = GraphiteWebServer::start(&carbon);
    let time = now_seconds() - 10;
    let counters = [
        "go.cache.overflow 700",
        "go.cache.size 9000",
        "go.carbonserver.throttled_creates 5",
        "python.droppedCreates 30",
    ];
    send_lines(
        carbon.address(),
        &counters
            .map(|counter| format!("carbon.agents.{counter} {time}\n"))
            .concat(),
    );

    let dashboard = Dashboard::read("graphite");
    let panels = dashboard.panels();
    let panel = panels.iter().find(|panel| panel.json["title"] == "Dropped by carbon");
    let target = &panel.unwrap().queries("target")[0];
    assert!(
        std::fs::read_to_string(deploy_path("graphite-web/packetboat.json"))
            .unwrap()
            .contains(target)
    );

    poll_until(WAIT_TIMEOUT, "the drops", || {
        let request = ureq::get(format!("{}/render", web.url()));
        let query =
            [("target", target.as_str()), ("from", "-5min"), ("format", "json"), ("noNullPoints", "true")];
        let text = request
            .query_pairs(query)
            .call()
            .unwrap()
            .body_mut()
            .read_to_string()
            .unwrap();

        let lines: Vec<Value> = serde_json::from_str(&text).unwrap();
        let drops = ["python.droppedCreates", "go.overflow", "go.throttled_creates"].map(|name| {
            let line = lines.iter().find(|line| line["target"] == name)?;
            line["datapoints"][0][0].as_f64()
        });
        ok_if(drops == [Some(30.0), Some(700.0), Some(5.0)] && !text.contains("size"), text)
    });
}
