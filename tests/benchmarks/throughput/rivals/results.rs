//! Collects the results of all rivals and runs, and prints them as comparison tables or JSON lines.

use std::fmt::Write as _;

use serde_json::json;

use super::rival::RivalConfig;
use crate::report::{format_compact, median_min_max};

/// All results and notes, in insertion order.
#[derive(Default)]
pub(crate) struct RivalResults {
    results: Vec<RivalResult>,
    notes: Vec<RivalNote>,
}

struct RivalResult {
    rival: &'static str,
    group: &'static str,
    unit: &'static str,
    values: Vec<f64>,
}

/// Metadata printed with a rival's results.
struct RivalNote {
    rival: &'static str,
    version: String,
    durability: &'static str,
    /// Errors that prevented some or all measurements.
    errors: Vec<String>,
}

impl RivalResults {
    /// Adds a rival, even if it cannot be measured later.
    pub(crate) fn add_rival(&mut self, rival: &RivalConfig, version: String) {
        if !self.notes.iter().any(|note| note.rival == rival.name) {
            let RivalConfig { name, durability, .. } = *rival;
            self.notes
                .push(RivalNote { rival: name, version, durability, errors: Vec::new() });
        }
    }

    /// Records why a result is missing. Reasons are deduplicated across runs.
    pub(crate) fn record_error(&mut self, rival: &RivalConfig, error: String) {
        let note = self.notes.iter_mut().find(|note| note.rival == rival.name);
        if let Some(note) = note
            && !note.errors.contains(&error)
        {
            note.errors.push(error);
        }
    }

    /// Adds the value of one run.
    pub(crate) fn add(&mut self, rival: &RivalConfig, group: &'static str, unit: &'static str, value: f64) {
        match self
            .results
            .iter_mut()
            .find(|result| result.has_key(rival.name, group, unit))
        {
            Some(result) => result.values.push(value),
            None => self
                .results
                .push(RivalResult { rival: rival.name, group, unit, values: vec![value] }),
        }
    }

    /// One table for each group, with a line for each rival. Notes on each rival follow.
    pub(crate) fn format_tables(&self) -> String {
        let mut text = String::new();
        for group in distinct(self.results.iter().map(|result| result.group)) {
            let units = distinct(
                self.results
                    .iter()
                    .filter(|result| result.group == group)
                    .map(|result| result.unit),
            );
            self.write_table(group, &units, &mut text);
        }

        for note in &self.notes {
            let RivalNote { rival, version, durability, errors } = note;
            push_line(&mut text, &format!("{rival} ({version}): {durability}"));
            for error in errors {
                push_line(&mut text, &format!("  not measured: {error}"));
            }
        }
        text
    }

    fn write_table(&self, group: &str, units: &[&str], text: &mut String) {
        let head: String = units.iter().map(|unit| format!(" {unit:>26}")).collect();
        push_line(text, &format!("{group:<36}{head}"));

        for note in &self.notes {
            let results: Vec<_> = units
                .iter()
                .map(|unit| {
                    self.results
                        .iter()
                        .find(|result| result.has_key(note.rival, group, unit))
                })
                .collect();
            if results.iter().all(Option::is_none) {
                continue;
            }

            let cells: String = results
                .iter()
                .map(|result| format!(" {:>26}", result.map_or("-".into(), RivalResult::format_cell)))
                .collect();
            push_line(text, &format!("{:<36}{cells}", note.rival));
        }
        push_line(text, "");
    }

    /// Formats one JSON line per result, and one per reason for a missing result.
    pub(crate) fn json_lines(&self) -> String {
        let mut text = String::new();
        for note in &self.notes {
            let RivalNote { rival, version, durability, errors } = note;
            for RivalResult { group, unit, values, .. } in
                self.results.iter().filter(|result| result.rival == *rival)
            {
                let (median, min, max) = median_min_max(values);
                let object = json!({
                    "rival": rival, "version": version, "durability": durability, "group": group, "unit": unit,
                    "median": median, "min": min, "max": max, "values": values,
                });
                push_line(&mut text, &object.to_string());
            }

            for error in errors {
                push_line(
                    &mut text,
                    &json!({ "rival": rival, "version": version, "not_measured": error }).to_string(),
                );
            }
        }
        text
    }
}

impl RivalResult {
    fn has_key(&self, rival: &str, group: &str, unit: &str) -> bool {
        self.rival == rival && self.group == group && self.unit == unit
    }

    fn format_cell(&self) -> String {
        let (median, min, max) = median_min_max(&self.values);
        match self.values.len() {
            1 => format_compact(median),
            _ => format!("{} ({} .. {})", format_compact(median), format_compact(min), format_compact(max)),
        }
    }
}

fn distinct<'a>(names: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    let mut unique_names = Vec::new();
    for name in names {
        if !unique_names.contains(&name) {
            unique_names.push(name);
        }
    }
    unique_names
}

fn push_line(text: &mut String, line: &str) {
    writeln!(text, "{}", line.trim_end()).expect("a String takes all");
}

#[cfg(test)]
mod tests {
    use super::super::{carbon_c_relay, vmagent};
    use super::*;

    #[test]
    fn the_table_shows_all_rivals() {
        let first = carbon_c_relay::RIVAL;
        let second = vmagent::RIVAL;
        let mut results = RivalResults::default();
        results.add_rival(&first, "1".to_owned());
        results.add_rival(&second, "2".to_owned());
        for lines in [100.0, 300.0, 200.0] {
            results.add(&first, "drain", "lines/s", lines);
        }
        results.add(&second, "drain", "missing", 7.0);
        results.record_error(&second, "it ended".to_owned());

        let tables = results.format_tables();
        assert!(tables.contains("200 (100 .. 300)") && tables.contains("not measured: it ended"), "{tables}");

        let lines: Vec<serde_json::Value> = results
            .json_lines()
            .lines()
            .map(|line| serde_json::from_str(line).unwrap())
            .collect();
        assert_eq!(lines.len(), 3);
        assert_eq!((&lines[0]["rival"], &lines[0]["median"]), (&json!(first.name), &json!(200.0)));
        assert_eq!((&lines[2]["version"], &lines[2]["not_measured"]), (&json!("2"), &json!("it ended")));
    }
}
