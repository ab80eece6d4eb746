//! Snapshot tests of the demo screen at different terminal sizes.

use std::time::Duration;

use tokio::time::Instant;

use super::*;

fn render_at_size(view: &DemoScreenState, log: &[&str], columns: usize, rows: usize) -> String {
    let log: Vec<String> = log.iter().map(|line| (*line).to_owned()).collect();
    render_screen(view, &log, &TerminalCapabilities { size: Some((columns, rows)), is_coloured: false })
}

/// The demo after four seconds at 20,000 metrics per second. The link was cut half a second ago.
fn view_with_cut_link() -> DemoScreenState {
    let mut snapshot = DemoSnapshot::empty(Instant::now());
    for node in [&mut snapshot.us, &mut snapshot.eu, &mut snapshot.consumer] {
        node.link = "up".to_owned();
    }

    let mut view = DemoScreenState::new(20_000, ([127, 0, 0, 1], 9613).into(), snapshot.clone());
    for poll in 1..=16 {
        snapshot.at += Duration::from_millis(250);
        snapshot.us.accepted += 4_500;
        snapshot.dmz.accepted += 500;
        snapshot.eu.accepted += 500;
        snapshot.accepted += 5_000;
        snapshot.graphite.metrics += 500;
        if poll <= 14 {
            snapshot.link_bytes += 50_000;
            snapshot.eu.accepted += 4_500;
            snapshot.graphite.metrics += 4_500;
        } else {
            snapshot.us.backlog += 4_500;
            snapshot.us.oldest += Duration::from_millis(250);
            snapshot.us.spool_bytes += 60_000;
        }
        view.push_snapshot(snapshot.clone());
    }

    snapshot.us.link = "down".to_owned();
    view.push_snapshot(snapshot);
    view.link_is_cut = true;
    view
}

#[test]
fn a_cut_link() {
    let log = ["INFO old", "INFO ready agent=\"us-east\"", "WARN the link is down link=\"eu\""];
    insta::assert_snapshot!(render_at_size(&view_with_cut_link(), &log, 80, 24), @r#"
    0:04  packetboat demo: a mesh on loopback
    open http://127.0.0.1:9613/mesh in a browser
    c restore the link   q restore, drain and show the result
    ────────────────────────────────────────────────────────────────────────────────
    us-east ════ ╳ ═══ eu ─▶ graphite-eu ─▶ Graphite
    dmz-web ◀ collects ─┘
    CUT       us-east to eu: 65.1 KiB/s, 40 ms each way
    ────────────────────────────────────────────────────────────────────────────────
    AGENT    TAKEN/S  BACKLOG  OLDEST      SPOOL  LINK
    us-east   18,000    9,000   0.5 s  117.2 KiB  sends to eu: down
    dmz-web    2,000        0   0.0 s        0 B  no outbound links
    eu         8,000        0   0.0 s        0 B  collects dmz-web: up
    Graphite  71,000 metrics, 8,000 per second, 9,000 in transit, 0 duplicates;
              consumer graphite-eu is up and confirms about every 5 s
    ────────────────────────────────────────────────────────────────────────────────
    us-east backlog, peak 9,000

                                                                                  ▂▂
                                                                                 ▅██
    ────────────────────────────────────────────────────────────────────────────────
    node logs
    INFO ready agent="us-east"
    WARN the link is down link="eu"
    "#);
}

#[test]
fn finishing() {
    let mut view = view_with_cut_link();
    let mut snapshot = view.latest_snapshot().clone();
    snapshot.at += Duration::from_millis(250);
    snapshot.us.link = "up".to_owned();
    snapshot.us.backlog = 0;
    snapshot.outstanding = Some(1_234);
    snapshot.graphite.duplicates = 37;
    view.push_snapshot(snapshot);
    view.link_is_cut = false;
    view.is_finishing = true;

    insta::assert_snapshot!(render_at_size(&view, &[], 50, 15), @r"
    0:04  finishing: 1,234 metrics still in transit
    open http://127.0.0.1:9613/mesh in a browser
    q quit now, without a result
    ──────────────────────────────────────────────────
    us-east ═════════▶ eu ─▶ graphite-eu ─▶ Graphite
    dmz-web ◀ collects ─┘
    up        us-east to eu: 0 B/s, 40 ms each way
    ──────────────────────────────────────────────────
    AGENT    TAKEN/S  BACKLOG  OLDEST      SPOOL  LINK
    us-east   12,000        0   0.5 s  117.2 KiB  s...
    dmz-web    1,333        0   0.0 s        0 B  n...
    eu         1,333        0   0.0 s        0 B  c...
    Graphite  71,000 metrics, 1,333 per second, 9,000
              in transit, 37 duplicates; consumer
              graphite-eu is up and confirms about
              every 5 s
    ──────────────────────────────────────────────────
    us-east backlog, peak 9,000

                                                   ▂▂
                                                  ▅██
    ──────────────────────────────────────────────────
    node logs
    ");
}

#[test]
fn no_line_is_wider_than_the_terminal() {
    for (columns, rows) in [(1, 1), (20, 3), (50, 40), (80, 22), (300, 80)] {
        let page =
            render_at_size(&view_with_cut_link(), &["x".repeat(500).as_str(), "é\u{200d}▲"], columns, rows);
        assert!(page.lines().all(|line| line.chars().count() <= columns), "{page}");
    }
}

#[test]
fn long_log_lines_do_not_hide_the_latest_one() {
    let long_line = "word ".repeat(100);
    let page = render_at_size(&view_with_cut_link(), &[&long_line, "WARN latest"], 80, 24);
    assert_eq!(page.lines().count(), 23);
    assert_eq!(page.lines().last(), Some("WARN latest"));
}
