//! Parses the Grafana dashboard files and lints their panels.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tests::python::python_path;

use super::deploy_path;

const PANEL_TYPES: [&str; 4] = ["bargauge", "stat", "table", "timeseries"];
/// Every selector in a query must filter by the dashboard variables.
const REQUIRED_SELECTOR: &str = "{job=~\"$job\",instance=~\"$instance\"";

/// A dashboard.
pub(crate) struct Dashboard {
    file: PathBuf,
    json: Value,
}

/// A panel that shows data.
pub(crate) struct DashboardPanel<'a> {
    pub(crate) json: &'a Value,
}

impl Dashboard {
    /// Reads `deploy/grafana/NAME.json`.
    pub(crate) fn read(name: &str) -> Self {
        let file = deploy_path(&format!("grafana/{name}.json"));
        let text = std::fs::read_to_string(&file).unwrap();
        Self { json: serde_json::from_str(&text).unwrap(), file }
    }

    /// All panels, including those in collapsed rows.
    pub(crate) fn panels(&self) -> Vec<DashboardPanel<'_>> {
        let top_level = self.json["panels"].as_array().unwrap();
        let all = top_level
            .iter()
            .flat_map(|panel| std::iter::once(panel).chain(row_panels(panel)));
        all.filter(|panel| panel["type"] != "row")
            .map(|json| DashboardPanel { json })
            .collect()
    }

    /// The query that populates the node drop-down.
    pub(crate) fn node_dropdown_query(&self) -> &str {
        let query = self.json["templating"]["list"][2]["query"]["query"].as_str().unwrap();
        query.strip_prefix("query_result").unwrap()
    }

    /// The Grafana URL suffix of each panel, as used in alerts.
    pub(crate) fn panel_urls(&self) -> Vec<String> {
        let uid = self.json["uid"].as_str().unwrap();
        self.panels()
            .iter()
            .map(|panel| format!("/d/{uid}?viewPanel={}", panel.json["id"]))
            .collect()
    }
}

/// The panels of a row.
fn row_panels(row: &Value) -> &[Value] {
    match row["panels"].as_array() {
        Some(panels) => panels,
        None => &[],
    }
}

impl DashboardPanel<'_> {
    /// The queries, which are in the key `expr` for Prometheus and in `target` for Graphite.
    pub(crate) fn queries(&self, key: &str) -> Vec<String> {
        let targets = self.json["targets"].as_array().unwrap();
        targets
            .iter()
            .map(|target| target[key].as_str().unwrap().to_owned())
            .collect()
    }

    fn check(&self, datasource: &str) {
        let panel = self.json;
        let has_text = |text: &Value| text.as_str().is_some_and(|text| !text.is_empty());
        assert!(PANEL_TYPES.iter().any(|kind| panel["type"] == *kind), "{panel}");
        assert!(has_text(&panel["title"]) && has_text(&panel["description"]), "{panel}");
        assert!(has_text(&panel["fieldConfig"]["defaults"]["unit"]), "{panel}");
        assert_eq!(panel["datasource"]["uid"], format!("${{{datasource}}}"), "{panel}");

        // Grafana's default thresholds make every value from 80 on red.
        let has_thresholds = panel["fieldConfig"]["defaults"]["thresholds"].is_object();
        assert!(panel["type"] != "stat" || has_thresholds, "{panel}");
    }
}

/// Checks the rules of Grafana's dashboard linter for a query.
fn check_query(query: &str) {
    assert_eq!(
        query.matches('{').count(),
        query.matches(REQUIRED_SELECTOR).count(),
        "not chosen by job and instance: {query}"
    );

    for function in ["rate(", "increase("] {
        for arguments in query.split(function).skip(1) {
            let window = arguments.split(['[', ']']).nth(1);
            assert!(matches!(window, Some("$__rate_interval" | "$__range")), "{query}");
        }
    }

    let counters = query.matches("_total{").count();
    let rates = query.matches("rate(").count() + query.matches("increase(").count();
    assert!(counters <= rates, "a counter without a rate: {query}");
}

#[test]
fn the_dashboards_follow_the_rules_of_grafanas_linter() {
    for (name, key) in [("mesh", "expr"), ("node", "expr"), ("graphite", "target")] {
        let dashboard = Dashboard::read(name);
        let json = &dashboard.json;
        assert_eq!((&json["editable"], &json["graphTooltip"]), (&false.into(), &1.into()), "{name}");
        assert!((39..=41).contains(&json["schemaVersion"].as_i64().unwrap()), "{name}");

        // Links between dashboards pass variables by name, so each type of data source needs its own name.
        let datasource = if key == "expr" {
            "datasource"
        } else {
            "graphite_datasource"
        };
        assert_eq!(json["templating"]["list"][0]["name"], datasource);

        let panels = dashboard.panels();
        let ids: BTreeSet<i64> = panels
            .iter()
            .map(|panel| panel.json["id"].as_i64().unwrap())
            .collect();
        assert_eq!(ids.len(), panels.len(), "two panels of {name} have the same id");

        for panel in panels {
            panel.check(datasource);
            let queries = panel.queries(key);
            assert!(!queries.is_empty(), "{}", panel.json);
            if key == "expr" {
                for query in &queries {
                    check_query(query);
                }
            }
        }
    }
}

#[test]
fn grafana_knows_every_key_of_the_dashboards() {
    let files = ["mesh", "node", "graphite"].map(|name| Dashboard::read(name).file);
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/grafana/round_trip.py");
    let output = Command::new(python_path()).arg(script).args(files).output().unwrap();

    let unknown = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(unknown, "");
}
