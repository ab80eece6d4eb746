//! Collects the results of all runs and prints them with their targets, as a table or as JSON lines.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::json;

use crate::producer::Sent;

/// A result that reaches this fraction of the baseline counts as a tie, to allow for measurement noise.
const LEVEL: f64 = 0.9;

/// The target for a result.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Mark {
    AtLeast(f64),
    AtMost(f64),
    /// The minimum ratio to the baseline, as defined by [`Figure::ratios`].
    OfYardstick(f64),
}

/// Whether a result meets its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    Met,
    /// Below the baseline, but within measurement noise.
    Level,
    Missed,
}

/// One measured quantity in a group, across all runs.
#[derive(Debug, Serialize)]
struct Figure {
    group: String,
    unit: String,
    values: Vec<f64>,
    /// The baseline value measured just before each of `values`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    yardstick: Vec<f64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    marks: Vec<Mark>,
}

/// All results, in insertion order.
#[derive(Debug, Default)]
pub(crate) struct Report(Vec<Figure>);

impl Report {
    /// Adds the value of one run.
    pub(crate) fn add(&mut self, group: &str, unit: &str, value: f64) {
        self.figure(group, unit, &[]).values.push(value);
    }

    /// Adds a value that has a target.
    pub(crate) fn add_marked(&mut self, group: &str, unit: &str, value: f64, target: Mark) {
        self.figure(group, unit, &[target]).values.push(value);
    }

    /// Adds a value together with the baseline measured just before it.
    pub(crate) fn add_pair(&mut self, group: &str, unit: &str, value: f64, baseline: f64, targets: &[Mark]) {
        let result = self.figure(group, unit, targets);
        result.values.push(value);
        result.yardstick.push(baseline);
    }

    /// Adds a transfer's CPU time and throughput, each with its baseline. CPU time is the primary criterion.
    pub(crate) fn add_carried(
        &mut self,
        group: &str,
        agent: &Sent,
        baseline: &Sent,
        cpu_targets: &[Mark],
        rate_targets: &[Mark],
    ) {
        let agent_cpu = agent.cpu_seconds_per_million();
        let baseline_cpu = baseline.cpu_seconds_per_million();
        self.add_pair(group, "CPU s/M lines", agent_cpu, baseline_cpu, cpu_targets);
        self.add_pair(group, "lines/s", agent.per_second(), baseline.per_second(), rate_targets);
    }

    fn figure(&mut self, group: &str, unit: &str, targets: &[Mark]) -> &mut Figure {
        if let Some(index) = self.0.iter().position(|result| result.group == group && result.unit == unit) {
            return &mut self.0[index];
        }

        let index = self.0.len();
        self.0.push(Figure {
            group: group.to_owned(),
            unit: unit.to_owned(),
            values: Vec::new(),
            yardstick: Vec::new(),
            marks: targets.to_vec(),
        });
        &mut self.0[index]
    }

    /// Formats a table with one row per result.
    pub(crate) fn table(&self) -> String {
        let mut text = String::new();
        line(&mut text, &row(&HEAD.map(str::to_owned)));

        let mut previous_group = "";
        for result in &self.0 {
            let mut cells = result.cells();
            if result.group == previous_group {
                cells[0].clear();
            }
            previous_group = &result.group;
            line(&mut text, &row(&cells));
        }
        text
    }

    /// Formats one JSON line per result.
    pub(crate) fn json_lines(&self) -> String {
        let mut text = String::new();
        for result in &self.0 {
            line(&mut text, &result.json().to_string());
        }
        text
    }
}

/// The column headings for [`Figure::cells`].
const HEAD: [&str; 6] =
    ["what", "in", "median", "least .. most", "yardstick: median, ratio of the pairs", "mark"];

impl Figure {
    /// The cells of this result's table row, in the order of [`HEAD`].
    fn cells(&self) -> [String; 6] {
        let (median, min, max) = spread(&self.values);
        [
            self.group.clone(),
            self.unit.clone(),
            short(median),
            format!("{} .. {}", short(min), short(max)),
            self.yardstick_text(),
            self.marks.iter().map(|target| self.mark_text(*target)).collect::<Vec<_>>().join("; "),
        ]
    }

    fn median(&self) -> f64 {
        spread(&self.values).0
    }

    /// The ratio of agent to baseline for each pair of runs. Cost ratios are inverted, so higher is always better.
    fn ratios(&self) -> Vec<f64> {
        let is_rate = self.unit.starts_with("lines/s");
        let pairs = self.values.iter().zip(&self.yardstick);
        pairs.map(|(agent, baseline)| if is_rate { agent / baseline } else { baseline / agent }).collect()
    }

    fn verdict(&self, target: Mark) -> Verdict {
        let ratio = spread(&self.ratios()).0;
        match target {
            Mark::AtLeast(target) if self.median() >= target => Verdict::Met,
            Mark::AtMost(target) if self.median() <= target => Verdict::Met,
            Mark::OfYardstick(target) if ratio >= target => Verdict::Met,
            Mark::OfYardstick(_) if ratio >= LEVEL => Verdict::Level,
            _ => Verdict::Missed,
        }
    }

    fn yardstick_text(&self) -> String {
        if self.yardstick.is_empty() {
            return String::new();
        }

        let (median, min, max) = spread(&self.ratios());
        format!("{}, {median:.2} ({min:.2} .. {max:.2})", short(spread(&self.yardstick).0))
    }

    fn mark_text(&self, target: Mark) -> String {
        let requirement = match target {
            Mark::AtLeast(target) => format!("at least {}", short(target)),
            Mark::AtMost(target) => format!("at most {}", short(target)),
            Mark::OfYardstick(target) => format!("{target} of the yardstick"),
        };
        let outcome = match self.verdict(target) {
            Verdict::Met => "met",
            Verdict::Level => "level",
            Verdict::Missed => "missed",
        };
        format!("{requirement}: {outcome}")
    }

    fn json(&self) -> serde_json::Value {
        let mut object = json!(self);
        let (median, min, max) = spread(&self.values);
        object["median"] = json!(median);
        object["min"] = json!(min);
        object["max"] = json!(max);

        if !self.yardstick.is_empty() {
            let (median, min, max) = spread(&self.ratios());
            object["of_yardstick"] = json!({ "median": median, "min": min, "max": max });
        }
        object
    }
}

fn row(cells: &[String; 6]) -> String {
    let [group, unit, median, range, baseline, target] = cells;
    let row = format!("{group:<38} {unit:<20} {median:>8}  {range:<20} {baseline:<38} {target}");
    row.trim_end().to_owned()
}

fn line(text: &mut String, line: &str) {
    #[expect(clippy::expect_used, reason = "a String takes all")]
    writeln!(text, "{line}").expect("a String takes all");
}

/// Returns the median, the smallest and the largest value. For an even number of values, the median is the
/// mean of the middle two.
pub(crate) fn spread(values: &[f64]) -> (f64, f64, f64) {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let (Some(&min), Some(&max)) = (sorted.first(), sorted.last()) else {
        return (f64::NAN, f64::NAN, f64::NAN);
    };

    let half = sorted.len() / 2;
    let median = if sorted.len() % 2 == 1 { sorted[half] } else { (sorted[half - 1] + sorted[half]) / 2.0 };
    (median, min, max)
}

/// Formats a value with three significant digits and a k or M suffix.
pub(crate) fn short(value: f64) -> String {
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

    fn sent(lines: u64) -> Sent {
        Sent { lines, elapsed: Duration::from_secs(1), cpu_seconds: 1.0 }
    }

    #[test]
    fn a_spread_is_computed_from_sorted_values() {
        assert_eq!(spread(&[3.0, 1.0, 2.0]), (2.0, 1.0, 3.0));
        assert_eq!(spread(&[4.0, 1.0]), (2.5, 1.0, 4.0));
    }

    #[test]
    fn values_are_short() {
        let texts = [12_345_678.0, 200_000.0, 9_999.0, 64.0, 0.3125].map(short);
        assert_eq!(texts, ["12.3 M", "200 k", "9999", "64.0", "0.312"]);
    }

    #[test]
    fn a_ratio_compares_the_runs_of_one_pair_and_higher_is_better() {
        let mut report = Report::default();
        report.add_carried("in", &sent(100), &sent(1000), &[], &[Mark::AtLeast(150.0)]);
        report.add_carried("in", &sent(400), &sent(800), &[], &[]);

        assert_eq!((report.0[0].unit.as_str(), report.0[0].ratios()), ("CPU s/M lines", vec![0.1, 0.5]));
        assert_eq!((report.0[1].unit.as_str(), report.0[1].ratios()), ("lines/s", vec![0.1, 0.5]));

        let table = report.table();
        assert!(table.contains("900, 0.30 (0.10 .. 0.50)"), "{table}");
        assert!(table.contains("at least 150: met"), "{table}");
    }

    #[test]
    fn a_figure_near_its_yardstick_is_level_and_one_near_a_mark_is_missed() {
        let result = |unit: &str, value, baseline| Figure {
            group: "in".to_owned(),
            unit: unit.to_owned(),
            values: vec![value],
            yardstick: vec![baseline],
            marks: Vec::new(),
        };
        let check = |unit, value, target, outcome| {
            assert_eq!(result(unit, value, 100.0).verdict(target), outcome, "{value} {unit}, {target:?}");
        };

        check("lines/s", 100.0, Mark::OfYardstick(1.0), Verdict::Met);
        check("lines/s", 90.0, Mark::OfYardstick(1.0), Verdict::Level);
        check("lines/s", 89.0, Mark::OfYardstick(1.0), Verdict::Missed);
        check("lines/s", 90.0, Mark::OfYardstick(0.9), Verdict::Met);
        check("CPU s/M lines", 99.0, Mark::OfYardstick(1.0), Verdict::Met);
        check("CPU s/M lines", 111.0, Mark::OfYardstick(1.0), Verdict::Level);
        check("CPU s/M lines", 112.0, Mark::OfYardstick(1.0), Verdict::Missed);
        check("lines/s", 99.0, Mark::AtLeast(100.0), Verdict::Missed);
        check("B/line", 9.0, Mark::AtMost(9.0), Verdict::Met);
        check("B/line", 9.1, Mark::AtMost(9.0), Verdict::Missed);
    }

    #[test]
    fn a_json_line_has_the_ratios() {
        let mut report = Report::default();
        report.add_pair("in", "lines/s", 4.0, 2.0, &[Mark::OfYardstick(1.0)]);
        let line: serde_json::Value = serde_json::from_str(&report.json_lines()).unwrap();
        assert_eq!((&line["median"], &line["of_yardstick"]["max"]), (&json!(4.0), &json!(2.0)));
    }
}
