//! The series that Prometheus scrapes from the reference deployment during a fault, as input for promtool.

use std::collections::BTreeMap;

use serde_json::{Value, json};

/// All times are in seconds.
pub(super) const SCRAPE_INTERVAL: usize = 30;
pub(super) const END_TIME: i32 = 1200;
const FAULT_TIME: i32 = 60;
const REPAIR_TIME: i32 = 720;

pub(super) const CARBON: &str = "carbon:2003";
const SCRAPED_NODES: [&str; 4] = ["us", "sa", "c1", "c2"];
const SITES: [&str; 3] = ["us", "sa", "dmz"];

/// An observable effect of a fault. Symptoms end at different times, so that consequences outlive their cause.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Symptom {
    ScrapeFails(&'static str),
    /// A node, and the next hop that it cannot connect to.
    LinkDown(&'static str, &'static str),
    /// A node, and the next hop that does not acknowledge its metrics.
    LinkStalled(&'static str, &'static str),
    /// A consumer whose acknowledgements the broker does not accept.
    AcksBlocked(&'static str),
    SiteSilent(&'static str),
    ClockSlow(&'static str),
    DropsMetrics(&'static str),
}

/// The promtool `input_series` of a `mesh` that has these `symptoms` until its repair.
pub(super) fn input_series(mesh: &str, symptoms: &[Symptom]) -> Vec<Value> {
    let times: Vec<i32> = (0..=END_TIME).step_by(SCRAPE_INTERVAL).collect();
    let mut series = BTreeMap::new();
    for (index, &time) in times.iter().enumerate() {
        for node in SCRAPED_NODES {
            let mut scrape = SimulatedScrape { node, time, symptoms, samples: Vec::new() };
            scrape.add_all_samples();

            for (name, labels, value) in scrape.samples {
                let selector = format!("{name}{{mesh='{mesh}', instance='{node} in {mesh}', {labels}}}");
                let values = series
                    .entry(selector)
                    .or_insert_with(|| vec!["stale".to_owned(); times.len()]);
                values[index] = value.to_string();
            }
        }
    }

    series
        .iter()
        .map(|(selector, values)| json!({ "series": selector, "values": values.join(" ") }))
        .collect()
}

struct SimulatedScrape<'a> {
    node: &'static str,
    time: i32,
    symptoms: &'a [Symptom],
    /// The name, labels and value of each sample.
    samples: Vec<(&'static str, String, i32)>,
}

impl SimulatedScrape<'_> {
    fn add_all_samples(&mut self) {
        let is_up = !self.has(Symptom::ScrapeFails(self.node), 60);
        self.add("up", "", is_up);
        if !is_up {
            return;
        }

        let is_agent = SITES.contains(&self.node);
        let kind = if is_agent { "agent" } else { "consumer" };
        self.add("packetboat_node_info", &format!("node='{}', kind='{kind}'", self.node), 1);
        self.add("packetboat_clock_timestamp_seconds", "", self.time + self.clock_offset(self.node));
        if self.has(Symptom::DropsMetrics(self.node), 0) {
            self.add("packetboat_dropped_metrics_total", "reason='spool_limit'", self.time);
        }

        if is_agent {
            self.add_link_samples(&["eu"], 60);
        } else {
            self.add_link_samples(&["eu", CARBON], if self.node == "c1" { 0 } else { 30 });
            self.add("packetboat_link_database_info", &format!("to='out', database='{CARBON}'"), 1);
            for site in SITES {
                self.add_site_samples(site);
            }
        }
    }

    fn add_link_samples(&mut self, next_hops: &[&'static str], reconnect_delay: i32) {
        let mut is_up = true;
        let mut is_stalled = false;
        for next_hop in next_hops {
            let is_down = self.has(Symptom::LinkDown(self.node, next_hop), reconnect_delay);
            // A stall is detected so late that the sites stall before the database alert fires.
            let is_hung = self.has(Symptom::LinkStalled(self.node, next_hop), reconnect_delay)
                && self.time >= FAULT_TIME + 60;
            self.add(
                "packetboat_next_hop_failing",
                &format!("to='out', next_hop='{next_hop}'"),
                is_down || is_hung || (*next_hop == "eu" && self.has(Symptom::AcksBlocked(self.node), 30)),
            );
            is_up &= !is_down && !is_hung;
            is_stalled |= is_hung;
        }

        self.add("packetboat_link_up", "to='out'", is_up);
        self.add("packetboat_link_stalled", "to='out'", is_stalled);
    }

    fn add_site_samples(&mut self, site: &'static str) {
        let mut is_silent = self.has(Symptom::SiteSilent(site), 0);
        for next_hop in ["eu", CARBON] {
            is_silent |= self.has(Symptom::LinkDown(self.node, next_hop), 90);
            is_silent |= self.has(Symptom::LinkStalled(self.node, next_hop), 90);
        }
        let last_seen = if is_silent { FAULT_TIME } else { self.time };
        let own_offset = self.clock_offset(self.node);
        let skew = self.clock_offset(site) - own_offset;

        let peer = format!("node='{site}'");
        self.add("packetboat_node_last_seen_timestamp_seconds", &peer, last_seen + own_offset);
        self.add("packetboat_node_clock_ahead_seconds", &peer, skew);

        let silence = self.time - last_seen;
        if silence >= 60 {
            let problem = format!("{peer}, severity='warning', subject='link eu', kind='acks_overdue'");
            self.add("packetboat_node_problem", &problem, 1);
        }

        let state = if silence >= 150 {
            format!("state='stalled', blocked_at='{site}'")
        } else if silence - skew >= 120 {
            format!("state='behind', blocked_at='{site}'")
        } else {
            "state='current'".to_owned()
        };
        let origin = format!("origin='{site}', database='{CARBON}'");
        self.add("packetboat_site_state", &format!("{origin}, {state}"), 1);
        self.add("packetboat_site_catch_up_seconds", &origin, silence - skew);
        self.add("packetboat_complete_writers", &origin, 2);
        self.add("packetboat_complete_writers_needed", &origin, 1);
    }

    fn clock_offset(&self, node: &'static str) -> i32 {
        if self.has(Symptom::ClockSlow(node), 0) { -600 } else { 0 }
    }

    /// Whether the `symptom` is present now, given that it outlives the repair by `recovery_delay`.
    fn has(&self, symptom: Symptom, recovery_delay: i32) -> bool {
        self.symptoms.contains(&symptom) && (FAULT_TIME..REPAIR_TIME + recovery_delay).contains(&self.time)
    }

    fn add(&mut self, name: &'static str, labels: &str, value: impl Into<i32>) {
        self.samples.push((name, labels.to_owned(), value.into()));
    }
}
