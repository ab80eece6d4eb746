//! Remembers when each plugin with an `update_rate` is due. Such a plugin is too expensive to run at each question.

use std::collections::HashMap;

/// The last runs of the plugins that have an `update_rate`, by host and plugin.
#[derive(Debug, Default)]
pub(super) struct UpdateRates(HashMap<(String, String), Run>);

#[derive(Debug, Clone, Copy)]
struct Run {
    /// Since the Unix epoch.
    at_seconds: i64,
    rate_seconds: i64,
}

/// The seconds of a line such as `update_rate 86400` or `update_rate 3600 aligned`.
pub(super) fn update_rate(line: &str) -> Option<i64> {
    line.strip_prefix("update_rate ")?.split_whitespace().next()?.parse().ok()
}

impl UpdateRates {
    /// Forgets the plugins that are due at `now_seconds`. The clock may have been set back.
    pub(super) fn forget_due(&mut self, now_seconds: i64) {
        self.0.retain(|_, run| (0..run.rate_seconds).contains(&(now_seconds - run.at_seconds)));
    }

    /// Whether a plugin is not due yet.
    pub(super) fn rests(&self, host: &str, plugin: &str) -> bool {
        self.0.contains_key(&(host.to_owned(), plugin.to_owned()))
    }

    /// Notes that a plugin has told its values.
    pub(super) fn ran(&mut self, host: &str, plugin: &str, at_seconds: i64, rate_seconds: i64) {
        self.0.insert((host.to_owned(), plugin.to_owned()), Run { at_seconds, rate_seconds });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daily_plugin_runs_once_a_day() {
        let (mut rates, mut runs) = (UpdateRates::default(), Vec::new());
        for now_seconds in (0..200_000).step_by(60).chain([5]) {
            rates.forget_due(now_seconds);
            if !rates.rests("web1", "apt") {
                runs.push(now_seconds);
                rates.ran("web1", "apt", now_seconds, update_rate("update_rate 86400 aligned").unwrap());
            }
            assert!(!rates.rests("web2", "apt"));
        }
        assert_eq!(runs, [0, 86_400, 172_800, 5]);
    }
}
