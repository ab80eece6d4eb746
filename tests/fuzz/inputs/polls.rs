//! The responses of polled targets: the Prometheus text format and the munin protocol.

use std::sync::LazyLock;
use std::time::Duration;

use access::clients::budget::ResourceBudget;
use forwarder::fuzz::harness::{KIB, NOW_SECONDS, Seeds, assert_memory_within, read_size};
use topology::Topology;
use topology::model::{ExporterScrapeSettings, Mesh, PollTarget};

use crate::poll::munin::MuninSettings;
use crate::poll::munin::parser::{LatestMuninReadings, MuninParser};
use crate::poll::prometheus::parser::ScrapeParser;

/// The mode selects one of these polls.
const TOPOLOGY: &str = "mesh: m
agents:
  a:
    poll:
      - { prometheus: 'a.invalid:1' }
      - { prometheus: 'b.invalid:1', job: node }
      - { prometheus: 'c.invalid:1', name: 'servers.{short_host}.{metric}.{device}.{labels}' }
      - { munin: d.invalid }";

/// A small memory budget, which short inputs can exhaust.
const BUDGET_BYTES: usize = 256 * KIB;

pub fn seeds() -> Seeds {
    let samples = "# TYPE a counter\na{device=\"x y\",le=\"+Inf\",name=\"\\n\\\"ü\",} 1.5e3 1700000000000\n\
        b:c{job=\"j\",instance=\"\"} NaN # {id=\"1\"} 1\nup 1 1700000000.5\n";
    let munin = "multigraph if.eth0\ngraph_category net\nup.type DERIVE\nup.min 0\nup.value 1699999990:5\n\
        up.value 9\nmultigraph b\nx.type COUNTER\nx.value U\ny.type ABSOLUTE\ny.value 1.5\n";
    vec![(0, samples.into()), (1, samples.into()), (2, samples.into()), (3, munin.into())]
}

pub fn run(mode: u8, input: &[u8]) {
    static MESH: LazyLock<Mesh> = LazyLock::new(|| Topology::parse(TOPOLOGY).unwrap());

    // The budget does not cover the current line and its labels, or the finished lines.
    let limit = 2 * BUDGET_BYTES + 64 * input.len();
    match &MESH.agents[0].poll[usize::from(mode % 4)].target {
        PollTarget::Prometheus(exporter) => {
            let lines = assert_memory_within(limit, || scrape(exporter, input, usize::MAX));
            assert_eq!(scrape(exporter, input, read_size(mode)), lines);

            // No label may add a field or a line.
            for line in lines.lines() {
                assert_eq!(line::field_count(line.as_bytes()), 3, "{line:?}");
            }
        }
        PollTarget::Munin { name, .. } => {
            let settings = MuninSettings {
                name_template: name.clone(),
                converts_to_rates: true,
                fallback_host: String::new(),
                timeout: Duration::MAX,
            };
            assert_memory_within(limit, || poll_munin(&settings, &String::from_utf8_lossy(input)));
        }
    }
}

fn scrape(exporter: &ExporterScrapeSettings, response: &[u8], read_size: usize) -> String {
    let mut parser = ScrapeParser::new(exporter, NOW_SECONDS, &ResourceBudget::new(BUDGET_BYTES));
    for piece in response.chunks(read_size) {
        parser.parse_chunk(piece);
    }
    parser.finish_line();
    parser.lines_or_format_error().map(std::mem::take).unwrap_or_default()
}

/// Parses `response` in two polls, so that counters become rates.
fn poll_munin(settings: &MuninSettings, response: &str) {
    let mut readings = LatestMuninReadings::default();
    for now_seconds in [NOW_SECONDS, NOW_SECONDS + 60] {
        let mut parser =
            MuninParser::new(settings, &mut readings, now_seconds, &ResourceBudget::new(BUDGET_BYTES));
        parser.begin_plugin("h", "load");
        for line in response.lines().chain(["multigraph end"]) {
            if parser.parse_line(line).is_err() {
                return;
            }
        }
        assert!(parser.lines_mut().lines().all(|line| line.starts_with("servers.h")));
    }
}
