//! Renders the results of a panel's queries as Grafana would.

use serde_json::Value;
use tests::servers::prometheus::PrometheusServer;

use super::dashboards::{Dashboard, DashboardPanel};
use super::expand_variables;

/// A dashboard with a data source and a selection of nodes.
pub(super) struct OpenDashboard<'a> {
    dashboard: Dashboard,
    prometheus: &'a PrometheusServer,
    instance: String,
}

/// The current value of one series in a panel.
#[derive(Debug)]
pub(super) struct Reading {
    pub(super) legend: String,
    pub(super) value: f64,
}

impl<'a> OpenDashboard<'a> {
    /// The mesh dashboard, with all nodes selected.
    pub(super) fn mesh(prometheus: &'a PrometheusServer) -> Self {
        Self {
            dashboard: Dashboard::read("mesh"),
            prometheus,
            instance: ".+".to_owned(),
        }
    }

    /// The mesh dashboard, with one node selected.
    pub(super) fn mesh_with_selection(prometheus: &'a PrometheusServer, instance: String) -> Self {
        Self { dashboard: Dashboard::read("mesh"), prometheus, instance }
    }

    /// The node dashboard of one node.
    pub(super) fn node(prometheus: &'a PrometheusServer, instance: String) -> Self {
        Self { dashboard: Dashboard::read("node"), prometheus, instance }
    }

    /// The values in a stat panel. If there are none, it shows its `noValue` text.
    pub(super) fn tile(&self, title: &str) -> Vec<Reading> {
        self.find_and_read("stat", title)
    }

    /// The latest point of each line in a graph.
    pub(super) fn graph(&self, title: &str) -> Vec<Reading> {
        self.find_and_read("timeseries", title)
    }

    /// The titles of the stat panels that show something in `color`.
    pub(super) fn tiles_in_color(&self, color: &str) -> Vec<String> {
        let mut titles = Vec::new();
        for panel in self
            .dashboard
            .panels()
            .iter()
            .filter(|panel| panel.json["type"] == "stat")
        {
            let config = &panel.json["fieldConfig"];
            let readings = self.read(panel);
            let has_color = if readings.is_empty() {
                color_without_value(config) == color
            } else {
                readings.iter().any(|reading| color_of(config, reading) == color)
            };
            if has_color {
                titles.push(panel.json["title"].as_str().unwrap().to_owned());
            }
        }
        titles
    }

    fn find_and_read(&self, kind: &str, title: &str) -> Vec<Reading> {
        let panels = self.dashboard.panels();
        let panel = panels
            .iter()
            .find(|panel| panel.json["type"] == kind && panel.json["title"] == title);
        self.read(panel.unwrap_or_else(|| panic!("no {kind} panel {title}")))
    }

    fn read(&self, panel: &DashboardPanel<'_>) -> Vec<Reading> {
        let mut readings = Vec::new();
        for target in list(&panel.json["targets"]) {
            let query = target["expr"].as_str().unwrap().replace("$instance", &self.instance);
            for series in self.prometheus.query(&expand_variables(&query)) {
                let mut legend = target["legendFormat"].as_str().unwrap_or_default().to_owned();
                for (label, value) in series["metric"].as_object().unwrap() {
                    legend = legend.replace(&format!("{{{{{label}}}}}"), value.as_str().unwrap());
                }
                readings.push(Reading {
                    legend,
                    value: series["value"][1].as_str().unwrap().parse().unwrap(),
                });
            }
        }
        readings
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A value mapping comes first, then a fixed color for the series, and then the thresholds.
fn color_of<'a>(config: &'a Value, Reading { legend, value }: &Reading) -> &'a Value {
    for mapping in list(&config["defaults"]["mappings"]) {
        if mapping["options"]["from"].as_f64().is_some_and(|from| *value >= from) {
            return &mapping["options"]["result"]["color"];
        }
    }
    for rule in list(&config["overrides"]) {
        if rule["matcher"]["options"] == *legend {
            return &rule["properties"][0]["value"]["fixedColor"];
        }
    }

    let steps = list(&config["defaults"]["thresholds"]["steps"]);
    let step = steps
        .iter()
        .rfind(|step| step["value"].as_f64().is_none_or(|from| *value >= from));
    &step.expect("every stat panel has thresholds")["color"]
}

/// Without a mapping for null, `noValue` takes the color of the lowest threshold.
fn color_without_value(config: &Value) -> &Value {
    let mappings = list(&config["defaults"]["mappings"]);
    match mappings.iter().find(|mapping| mapping["options"]["match"] == "null") {
        Some(mapping) => &mapping["options"]["result"]["color"],
        None => &config["defaults"]["thresholds"]["steps"][0]["color"],
    }
}
