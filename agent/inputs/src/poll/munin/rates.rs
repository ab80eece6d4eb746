//! Tracks when each plugin with an `update_rate` is due. These plugins are too expensive to run on every poll.

use std::collections::HashMap;

/// The last runs of the plugins that have an `update_rate`, by host and plugin.
#[derive(Debug, Clone, Default)]
pub(super) struct MuninPluginSchedule(HashMap<(String, String), LastMuninPluginRun>);

#[derive(Debug, Clone, Copy)]
struct LastMuninPluginRun {
    /// Since the Unix epoch.
    at_seconds: i64,
    rate_seconds: i64,
}

/// Extracts a plugin's update rate from its `config` response. The most frequently updated graph sets the rate.
#[derive(Debug, Default)]
pub(super) struct MuninUpdateRateParser {
    /// The current graph of a multigraph plugin. Nested graphs belong to their parent.
    graph: Option<String>,
    graph_rate: Option<i64>,
    /// The rate declared before the first graph.
    plugin_rate: Option<i64>,
    /// The fastest rate among the graphs before the current one.
    fastest_rate: Option<i64>,
}

impl MuninUpdateRateParser {
    /// Reads a line such as `update_rate 86400 aligned`.
    pub(super) fn parse_line(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        match (words.next(), words.next()) {
            (Some("update_rate"), Some(seconds)) => {
                if let Ok(seconds) = seconds.parse() {
                    self.on_update_rate(seconds);
                }
            }
            (Some("multigraph"), Some(graph)) => self.on_graph(graph),
            _ => {}
        }
    }

    fn on_update_rate(&mut self, seconds: i64) {
        let rate = if self.graph.is_some() {
            &mut self.graph_rate
        } else {
            &mut self.plugin_rate
        };
        if rate.is_none_or(|earlier_rate| seconds < earlier_rate) {
            *rate = Some(seconds);
        }
    }

    fn on_graph(&mut self, graph: &str) {
        let root_graph = graph.split_once('.').map_or(graph, |(root, _)| root);
        if self.graph.as_deref() == Some(root_graph) {
            return;
        }

        if self.graph.is_some() {
            self.fastest_rate = Some(self.interval_seconds());
        }
        self.graph = Some(root_graph.to_owned());
        self.graph_rate = None;
    }

    /// Returns the interval between runs, or 0 if the plugin runs on every poll.
    pub(super) fn interval_seconds(&self) -> i64 {
        let default_rate = self.plugin_rate.unwrap_or(0);
        let graph_rate = self.graph_rate.unwrap_or(default_rate);
        match self.fastest_rate {
            Some(fastest_rate) => graph_rate.min(fastest_rate),
            None => graph_rate,
        }
    }
}

impl MuninPluginSchedule {
    /// Removes the plugins that are due at `now_seconds`, or whose last run is in the future after a clock step.
    pub(super) fn forget_expired_runs(&mut self, now_seconds: i64) {
        self.0.retain(|_, run| {
            let elapsed_seconds = now_seconds - run.at_seconds;
            (0..run.rate_seconds).contains(&elapsed_seconds)
        });
    }

    /// Whether a plugin is not due yet.
    pub(super) fn has_run_recently(&self, host: &str, plugin: &str) -> bool {
        self.0.contains_key(&(host.to_owned(), plugin.to_owned()))
    }

    /// Records that a plugin has returned its values.
    pub(super) fn record_run(&mut self, host: &str, plugin: &str, at_seconds: i64, rate_seconds: i64) {
        self.0
            .insert((host.to_owned(), plugin.to_owned()), LastMuninPluginRun { at_seconds, rate_seconds });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daily_plugin_runs_once_a_day() {
        let mut rates = MuninPluginSchedule::default();
        let mut runs = Vec::new();

        for now_seconds in (0..200_000).step_by(60).chain([5]) {
            rates.forget_expired_runs(now_seconds);
            if !rates.has_run_recently("web1", "apt") {
                runs.push(now_seconds);
                rates.record_run("web1", "apt", now_seconds, 86_400);
            }
            assert!(!rates.has_run_recently("web2", "apt"));
        }

        assert_eq!(runs, [0, 86_400, 172_800, 5]);
    }

    #[test]
    fn the_fastest_graph_sets_the_rate() {
        for (config, seconds) in [
            ("graph_title a", 0),
            ("update_rate\t86400 aligned", 86_400),
            ("multigraph fast\nmultigraph slow\nupdate_rate 86400", 0),
            ("multigraph a\nupdate_rate 600\nmultigraph a.x\nmultigraph b\nupdate_rate 900", 600),
            ("update_rate 600\nmultigraph a\nmultigraph b", 600),
        ] {
            let mut reader = MuninUpdateRateParser::default();
            for line in config.lines() {
                reader.parse_line(line);
            }
            assert_eq!(reader.interval_seconds(), seconds, "{config}");
        }
    }
}
