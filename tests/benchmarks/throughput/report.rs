//! Collects the results of all runs and prints them with their targets, as a table or as JSON lines.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::json;

use crate::producer::TransferStats;

/// A result that reaches this fraction of the baseline counts as a tie, to allow for measurement noise.
const MIN_TIE_RATIO: f64 = 0.9;

/// The target for a result.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum BenchTarget {
    AtLeast(f64),
    AtMost(f64),
    /// The minimum ratio to the baseline, as defined by [`BenchResult::baseline_ratios`].
    #[serde(rename = "of_yardstick")]
    MinBaselineRatio(f64),
}

/// Whether a result meets its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TargetOutcome {
    Met,
    /// Below the baseline, but within measurement noise.
    Tied,
    Missed,
}

/// One measured quantity in a group, across all runs.
#[derive(Debug, Serialize)]
struct BenchResult {
    group: String,
    unit: String,
    values: Vec<f64>,
    /// The baseline value measured just before each of `values`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "yardstick")]
    baseline: Vec<f64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[serde(rename = "marks")]
    targets: Vec<BenchTarget>,
}

/// All results, in insertion order.
#[derive(Debug, Default)]
pub(crate) struct BenchReport(Vec<BenchResult>);

impl BenchReport {
    /// Adds the value of one run.
    pub(crate) fn add(&mut self, group: &str, unit: &str, value: f64) {
        self.get_or_insert_result(group, unit, &[]).values.push(value);
    }

    /// Adds a value that has a target.
    pub(crate) fn add_with_target(&mut self, group: &str, unit: &str, value: f64, target: BenchTarget) {
        self.get_or_insert_result(group, unit, &[target]).values.push(value);
    }

    /// Adds a value together with the baseline measured just before it.
    pub(crate) fn add_with_baseline(
        &mut self,
        group: &str,
        unit: &str,
        value: f64,
        baseline: f64,
        targets: &[BenchTarget],
    ) {
        let result = self.get_or_insert_result(group, unit, targets);
        result.values.push(value);
        result.baseline.push(baseline);
    }

    /// Adds a transfer's CPU time and throughput, each with its baseline. CPU time is the primary criterion.
    pub(crate) fn add_transfer(
        &mut self,
        group: &str,
        agent: &TransferStats,
        baseline: &TransferStats,
        cpu_targets: &[BenchTarget],
        rate_targets: &[BenchTarget],
    ) {
        let agent_cpu = agent.cpu_seconds_per_million();
        let baseline_cpu = baseline.cpu_seconds_per_million();
        self.add_with_baseline(group, "CPU s/M lines", agent_cpu, baseline_cpu, cpu_targets);
        self.add_with_baseline(
            group,
            "lines/s",
            agent.lines_per_second(),
            baseline.lines_per_second(),
            rate_targets,
        );
    }

    fn get_or_insert_result(&mut self, group: &str, unit: &str, targets: &[BenchTarget]) -> &mut BenchResult {
        if let Some(index) = self
            .0
            .iter()
            .position(|result| result.group == group && result.unit == unit)
        {
            return &mut self.0[index];
        }

        let index = self.0.len();
        self.0.push(BenchResult {
            group: group.to_owned(),
            unit: unit.to_owned(),
            values: Vec::new(),
            baseline: Vec::new(),
            targets: targets.to_vec(),
        });
        &mut self.0[index]
    }

    /// Formats a table with one row per result.
    pub(crate) fn format_table(&self) -> String {
        let mut text = String::new();
        push_line(&mut text, &format_row(&COLUMN_HEADINGS.map(str::to_owned)));

        let mut previous_group = "";
        for result in &self.0 {
            let mut cells = result.cells();
            if result.group == previous_group {
                cells[0].clear();
            }
            previous_group = &result.group;
            push_line(&mut text, &format_row(&cells));
        }
        text
    }

    /// Formats one JSON line per result.
    pub(crate) fn json_lines(&self) -> String {
        let mut text = String::new();
        for result in &self.0 {
            push_line(&mut text, &result.to_json().to_string());
        }
        text
    }
}

/// The column headings for [`BenchResult::cells`].
const COLUMN_HEADINGS: [&str; 6] =
    ["what", "in", "median", "least .. most", "yardstick: median, ratio of the pairs", "mark"];

impl BenchResult {
    /// The cells of this result's table row, in the order of [`COLUMN_HEADINGS`].
    fn cells(&self) -> [String; 6] {
        let (median, min, max) = median_min_max(&self.values);
        [
            self.group.clone(),
            self.unit.clone(),
            format_compact(median),
            format!("{} .. {}", format_compact(min), format_compact(max)),
            self.format_baseline(),
            self.targets
                .iter()
                .map(|target| self.format_target(*target))
                .collect::<Vec<_>>()
                .join("; "),
        ]
    }

    fn median(&self) -> f64 {
        median_min_max(&self.values).0
    }

    /// The ratio of agent to baseline for each pair of runs. Cost ratios are inverted, so higher is always better.
    fn baseline_ratios(&self) -> Vec<f64> {
        let is_rate = self.unit.starts_with("lines/s");
        let pairs = self.values.iter().zip(&self.baseline);
        pairs
            .map(|(agent, baseline)| if is_rate { agent / baseline } else { baseline / agent })
            .collect()
    }

    fn outcome(&self, target: BenchTarget) -> TargetOutcome {
        let ratio = median_min_max(&self.baseline_ratios()).0;
        match target {
            BenchTarget::AtLeast(target) if self.median() >= target => TargetOutcome::Met,
            BenchTarget::AtMost(target) if self.median() <= target => TargetOutcome::Met,
            BenchTarget::MinBaselineRatio(target) if ratio >= target => TargetOutcome::Met,
            BenchTarget::MinBaselineRatio(_) if ratio >= MIN_TIE_RATIO => TargetOutcome::Tied,
            _ => TargetOutcome::Missed,
        }
    }

    fn format_baseline(&self) -> String {
        if self.baseline.is_empty() {
            return String::new();
        }

        let (median, min, max) = median_min_max(&self.baseline_ratios());
        format!("{}, {median:.2} ({min:.2} .. {max:.2})", format_compact(median_min_max(&self.baseline).0))
    }

    fn format_target(&self, target: BenchTarget) -> String {
        let requirement = match target {
            BenchTarget::AtLeast(target) => format!("at least {}", format_compact(target)),
            BenchTarget::AtMost(target) => format!("at most {}", format_compact(target)),
            BenchTarget::MinBaselineRatio(target) => format!("{target} of the yardstick"),
        };
        let outcome = match self.outcome(target) {
            TargetOutcome::Met => "met",
            TargetOutcome::Tied => "level",
            TargetOutcome::Missed => "missed",
        };
        format!("{requirement}: {outcome}")
    }

    fn to_json(&self) -> serde_json::Value {
        let mut object = json!(self);
        let (median, min, max) = median_min_max(&self.values);
        object["median"] = json!(median);
        object["min"] = json!(min);
        object["max"] = json!(max);

        if !self.baseline.is_empty() {
            let (median, min, max) = median_min_max(&self.baseline_ratios());
            object["of_yardstick"] = json!({ "median": median, "min": min, "max": max });
        }
        object
    }
}

fn format_row(cells: &[String; 6]) -> String {
    let [group, unit, median, range, baseline, target] = cells;
    let row = format!("{group:<38} {unit:<20} {median:>8}  {range:<20} {baseline:<38} {target}");
    row.trim_end().to_owned()
}

fn push_line(text: &mut String, line: &str) {
    writeln!(text, "{line}").expect("a String takes all");
}

/// Returns the median, the smallest and the largest value. For an even number of values, the median is the
/// mean of the middle two.
pub(crate) fn median_min_max(values: &[f64]) -> (f64, f64, f64) {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (Some(&min), Some(&max)) = (sorted.first(), sorted.last()) else {
        return (f64::NAN, f64::NAN, f64::NAN);
    };

    let half = sorted.len() / 2;
    let median = if sorted.len() % 2 == 1 {
        sorted[half]
    } else {
        (sorted[half - 1] + sorted[half]) / 2.0
    };
    (median, min, max)
}

/// Formats a value with three significant digits and a k or M suffix.
pub(crate) fn format_compact(value: f64) -> String {
    let (scaled, suffix) = match value {
        1e6.. => (value / 1e6, " M"),
        1e4.. => (value / 1e3, " k"),
        _ => (value, ""),
    };
    let decimals = match scaled {
        100.0.. => 0,
        10.0.. => 1,
        1.0.. => 2,
        _ => 3,
    };
    format!("{scaled:.decimals$}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    fn one_second_transfer(lines: u64) -> TransferStats {
        TransferStats { lines, elapsed: Duration::from_secs(1), cpu_seconds: 1.0 }
    }

    #[test]
    fn a_spread_is_computed_from_sorted_values() {
        assert_eq!(median_min_max(&[3.0, 1.0, 2.0]), (2.0, 1.0, 3.0));
        assert_eq!(median_min_max(&[4.0, 1.0]), (2.5, 1.0, 4.0));
    }

    #[test]
    fn values_are_short() {
        let texts = [12_345_678.0, 200_000.0, 9_999.0, 64.0, 0.3125].map(format_compact);
        assert_eq!(texts, ["12.3 M", "200 k", "9999", "64.0", "0.312"]);
    }

    #[test]
    fn a_ratio_compares_the_runs_of_one_pair_and_higher_is_better() {
        let mut report = BenchReport::default();
        report.add_transfer(
            "in",
            &one_second_transfer(100),
            &one_second_transfer(1000),
            &[],
            &[BenchTarget::AtLeast(150.0)],
        );
        report.add_transfer("in", &one_second_transfer(400), &one_second_transfer(800), &[], &[]);

        assert_eq!(
            (report.0[0].unit.as_str(), report.0[0].baseline_ratios()),
            ("CPU s/M lines", vec![0.1, 0.5])
        );
        assert_eq!((report.0[1].unit.as_str(), report.0[1].baseline_ratios()), ("lines/s", vec![0.1, 0.5]));

        let table = report.format_table();
        assert!(table.contains("900, 0.30 (0.10 .. 0.50)"), "{table}");
        assert!(table.contains("at least 150: met"), "{table}");
    }

    #[test]
    fn a_result_near_its_baseline_is_tied_and_one_near_a_target_is_missed() {
        let result = |unit: &str, value, baseline| BenchResult {
            group: "in".to_owned(),
            unit: unit.to_owned(),
            values: vec![value],
            baseline: vec![baseline],
            targets: Vec::new(),
        };
        let check = |unit, value, target, outcome| {
            assert_eq!(result(unit, value, 100.0).outcome(target), outcome, "{value} {unit}, {target:?}");
        };

        check("lines/s", 100.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Met);
        check("lines/s", 90.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Tied);
        check("lines/s", 89.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Missed);
        check("lines/s", 90.0, BenchTarget::MinBaselineRatio(0.9), TargetOutcome::Met);
        check("CPU s/M lines", 99.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Met);
        check("CPU s/M lines", 111.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Tied);
        check("CPU s/M lines", 112.0, BenchTarget::MinBaselineRatio(1.0), TargetOutcome::Missed);
        check("lines/s", 99.0, BenchTarget::AtLeast(100.0), TargetOutcome::Missed);
        check("B/line", 9.0, BenchTarget::AtMost(9.0), TargetOutcome::Met);
        check("B/line", 9.1, BenchTarget::AtMost(9.0), TargetOutcome::Missed);
    }

    #[test]
    fn a_json_line_has_the_ratios() {
        let mut report = BenchReport::default();
        report.add_with_baseline("in", "lines/s", 4.0, 2.0, &[BenchTarget::MinBaselineRatio(1.0)]);
        let line: serde_json::Value = serde_json::from_str(&report.json_lines()).unwrap();
        assert_eq!((&line["median"], &line["of_yardstick"]["max"]), (&json!(4.0), &json!(2.0)));
    }
}
