//! Collects the results of all rivals and runs, and prints them as comparison tables or JSON lines.

use std::fmt::Write as _;

use serde_json::json;

use super::rival::Rival;
use crate::report::{short, spread};

/// All results and notes, in insertion order.
#[derive(Default)]
pub(crate) struct Figures {
    figures: Vec<Figure>,
    notes: Vec<Note>,
}

struct Figure {
    rival: &'static str,
    group: &'static str,
    unit: &'static str,
    values: Vec<f64>,
}

/// Metadata printed with a rival's results.
struct Note {
    rival: &'static str,
    version: String,
    durability: &'static str,
    /// Errors that prevented some or all measurements.
    faults: Vec<String>,
}

impl Figures {
    /// Adds a rival, even if it cannot be measured later.
    pub(crate) fn introduce(&mut self, rival: &Rival, version: String) {
        if !self.notes.iter().any(|note| note.rival == rival.name) {
            let Rival { name, durability, .. } = *rival;
            self.notes.push(Note { rival: name, version, durability, faults: Vec::new() });
        }
    }

    /// Records why a result is missing. Reasons are deduplicated across runs.
    pub(crate) fn fault(&mut self, rival: &Rival, fault: String) {
        let note = self.notes.iter_mut().find(|note| note.rival == rival.name);
        if let Some(note) = note.filter(|note| !note.faults.contains(&fault)) {
            note.faults.push(fault);
        }
    }

    /// Adds the value of one run.
    pub(crate) fn add(&mut self, rival: &Rival, group: &'static str, unit: &'static str, value: f64) {
        let of =
            |figure: &&mut Figure| (figure.rival, figure.group, figure.unit) == (rival.name, group, unit);
        match self.figures.iter_mut().find(of) {
            Some(figure) => figure.values.push(value),
            None => self.figures.push(Figure { rival: rival.name, group, unit, values: vec![value] }),
        }
    }

    /// One table for each group, with a line for each rival. Notes on each rival follow.
    pub(crate) fn tables(&self) -> String {
        let mut text = String::new();
        for group in distinct(self.figures.iter().map(|figure| figure.group)) {
            let units = distinct(self.figures.iter().filter(|one| one.group == group).map(|one| one.unit));
            self.table(group, &units, &mut text);
        }
        for note in &self.notes {
            let Note { rival, version, durability, faults } = note;
            line(&mut text, &format!("{rival} ({version}): {durability}"));
            for fault in faults {
                line(&mut text, &format!("  not measured: {fault}"));
            }
        }
        text
    }

    fn table(&self, group: &str, units: &[&str], text: &mut String) {
        let head: String = units.iter().map(|unit| format!(" {unit:>26}")).collect();
        line(text, &format!("{group:<36}{head}"));
        for note in &self.notes {
            let figure = |unit: &&str| {
                self.figures.iter().find(|one| (one.rival, one.group, one.unit) == (note.rival, group, *unit))
            };
            let cells: Vec<_> = units.iter().map(figure).collect();
            if cells.iter().any(Option::is_some) {
                let cell =
                    |figure: &Option<&Figure>| format!(" {:>26}", figure.map_or("-".into(), Figure::text));
                let cells: String = cells.iter().map(cell).collect();
                line(text, &format!("{:<36}{cells}", note.rival));
            }
        }
        line(text, "");
    }

    /// Formats one JSON line per result, and one per reason for a missing result.
    pub(crate) fn json_lines(&self) -> String {
        let mut text = String::new();
        for note in &self.notes {
            let Note { rival, version, durability, faults } = note;
            for Figure { group, unit, values, .. } in self.figures.iter().filter(|one| one.rival == *rival) {
                let (median, min, max) = spread(values);
                let figure = json!({
                    "rival": rival, "version": version, "durability": durability, "group": group, "unit": unit,
                    "median": median, "min": min, "max": max, "values": values,
                });
                line(&mut text, &figure.to_string());
            }
            for fault in faults {
                line(
                    &mut text,
                    &json!({ "rival": rival, "version": version, "not_measured": fault }).to_string(),
                );
            }
        }
        text
    }
}

impl Figure {
    fn text(&self) -> String {
        let (median, least, most) = spread(&self.values);
        match self.values.len() {
            1 => short(median),
            _ => format!("{} ({} .. {})", short(median), short(least), short(most)),
        }
    }
}

fn distinct<'a>(all: impl Iterator<Item = &'a str>) -> Vec<&'a str> {
    all.fold(Vec::new(), |mut seen, one| {
        if !seen.contains(&one) {
            seen.push(one);
        }
        seen
    })
}

fn line(text: &mut String, line: &str) {
    #[expect(clippy::expect_used, reason = "a String takes all")]
    writeln!(text, "{}", line.trim_end()).expect("a String takes all");
}

#[cfg(test)]
mod tests {
    use super::super::{carbon_c_relay, vmagent};
    use super::*;

    #[test]
    fn the_table_shows_all_rivals() {
        let (one, other) = (carbon_c_relay::RIVAL, vmagent::RIVAL);
        let mut figures = Figures::default();
        figures.introduce(&one, "1".to_owned());
        figures.introduce(&other, "2".to_owned());
        for lines in [100.0, 300.0, 200.0] {
            figures.add(&one, "drain", "lines/s", lines);
        }
        figures.add(&other, "drain", "missing", 7.0);
        figures.fault(&other, "it ended".to_owned());
        let tables = figures.tables();
        assert!(tables.contains("200 (100 .. 300)") && tables.contains("not measured: it ended"), "{tables}");
        let lines: Vec<serde_json::Value> =
            figures.json_lines().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        assert_eq!(lines.len(), 3);
        assert_eq!((&lines[0]["rival"], &lines[0]["median"]), (&json!(one.name), &json!(200.0)));
        assert_eq!((&lines[2]["version"], &lines[2]["not_measured"]), (&json!("2"), &json!("it ended")));
    }
}
