use serde_json::{Value, json};

use super::*;

const NOW: i64 = 10_000;

fn ms(second: i64) -> i64 {
    1_800_000_000_000 + second * 1000
}

fn status(name: &str, lists: Value) -> NodeStatus {
    NodeStatus {
        name: name.to_owned(),
        now_ms: WallTime(ms(NOW)),
        spool_created_ms: Some(WallTime(ms(0))),
        ..serde_json::from_value(lists).unwrap()
    }
}

/// A consumer of the sites `a` and `b`.
fn consumer(name: &str, mut lists: Value) -> NodeStatus {
    lists["kind"] = json!("consumer");
    lists["complete"] = json!([{ "origin": "a" }, { "origin": "b" }]);
    lists["links"] = json!([{ "name": "in", "next_hops": [
        { "kind": "graphite", "database": "g:2003", "addresses": ["g:2003"] },
        { "kind": "broker", "name": "eu", "addresses": ["mq:61613"] },
    ] }]);
    status(name, lists)
}

fn outage(link: &str, error: &str, [began, ended, drained]: [i64; 3]) -> Value {
    json!({
        "link": link, "state": "down", "error": error, "waited_lines": 0,
        "began_ms": ms(began), "ended_ms": ms(ended), "drained_ms": ms(drained),
    })
}

fn gap(origin: &str, first: i64, filled: Option<i64>) -> Value {
    let last = filled.unwrap_or(NOW) - 10;
    json!({ "origin": origin, "database": "g:2003", "first_ms": ms(first), "last_ms": ms(last), "filled_ms": filled.map(ms) })
}

fn loss(reason: &str, lines: i64, first: i64, last: i64) -> Value {
    json!({
        "link": "eu", "reason": reason, "batches": 1, "lines": lines, "began_ms": ms(last), "ended_ms": ms(last),
        "accepted_first_ms": ms(first), "accepted_last_ms": ms(last),
    })
}

fn history_of(statuses: &[NodeStatus]) -> IncidentHistory {
    let nodes = ["a", "b", "c1", "c2"].map(str::to_owned);
    let mut history = IncidentHistory::for_mesh(nodes.iter(), WallTime(ms(NOW)));
    for status in statuses {
        history.add_status(status);
    }
    history
}

/// The start, end and fill time in seconds, the sites and the loss of each incident.
fn rows(statuses: &[NodeStatus]) -> Vec<String> {
    let second =
        |time: Option<WallTime>| time.map_or("-".to_owned(), |time| ((time.0 - ms(0)) / 1000).to_string());
    let incidents = history_of(statuses).incidents_since(WallTime::MIN);
    let row = |incident: &Incident| {
        let times = [Some(incident.first_ms), incident.last_ms, incident.filled_ms]
            .map(second)
            .join(" ");
        format!("{times} {} {}", incident.sites.join(","), incident.lost)
    };
    incidents.iter().map(row).collect()
}

#[test]
fn a_cut_and_a_database_outage_are_two_incidents() {
    let writer = |name| {
        let holes = [gap("a", 90, Some(720)), gap("a", 1985, Some(2200)), gap("b", 1990, Some(2210))];
        consumer(
            name,
            json!({ "holes": holes, "outages": [outage("in", "cannot reach g:2003", [2000, 2120, 2120])] }),
        )
    };
    let site = status("a", json!({ "outages": [outage("eu", "timeout", [100, 400, 700])] }));

    let statuses = [writer("c1"), writer("c2"), site, status("b", json!({}))];
    assert_eq!(rows(&statuses), ["2000 2120 2210 a,b nothing", "100 400 700 a nothing"]);
}

#[test]
fn the_outage_of_a_collecting_link_affects_only_the_collected_site() {
    let collector = status(
        "b",
        json!({ "complete": [{ "origin": "a" }], "outages": [outage("a", "timeout", [100, 400, 700])] }),
    );
    assert_eq!(rows(&[collector]), ["100 400 700 a nothing"]);
}

#[test]
fn a_broker_outage_is_one_incident_but_two_overlapping_cuts_are_not() {
    let site = |name, times| status(name, json!({ "outages": [outage("eu", "timeout", times)] }));
    let writer =
        consumer("c1", json!({ "outages": [outage("in", "cannot reach mq:61613", [100, 404, 404])] }));

    assert_eq!(
        rows(&[writer, site("a", [98, 400, 700]), site("b", [101, 409, 710])]),
        ["98 400 710 a,b nothing"]
    );
    assert_eq!(rows(&[site("a", [100, 400, 700]), site("b", [110, 900, 990])]).len(), 2);
}

#[test]
fn a_loss_counts_once_and_belongs_to_an_outage_only_if_a_limit_caused_it() {
    let losses = [loss("expired", 120, 100, 220), loss("udp_buffer", 5, 300, 310)];
    let site =
        status("a", json!({ "outages": [outage("eu", "timeout", [100, 400, 700])], "losses": losses }));
    let records = json!({ "records": { "a": own_record(&site) } });
    let writers = [consumer("c1", records.clone()), consumer("c2", records)];

    let expected = ["300 310 - a 5", "100 400 700 a 120"];
    assert_eq!(rows(&writers), expected, "without a query of the site");
    assert_eq!(rows(&[&writers[..], &[site]].concat()), expected);
}

#[test]
fn a_gap_is_unverified_until_the_record_of_its_site_has_arrived() {
    let holes = [gap("a", 90, Some(720)), gap("b", 9000, None)];
    let old_record = NodeRecord { until_ms: WallTime(ms(9000)), ..NodeRecord::default() };
    let writer = consumer("c1", json!({ "holes": holes, "records": { "b": old_record } }));

    assert_eq!(rows(&[writer]), ["9000 - - b unverified", "90 710 720 a unverified"]);
}

#[test]
fn a_past_outage_does_not_hide_a_site_that_is_still_late() {
    let site = status("a", json!({ "outages": [outage("eu", "timeout", [100, 400, 700])] }));
    let writer = consumer("c1", json!({ "holes": [gap("a", 90, None)] }));

    assert_eq!(rows(&[writer, site]), ["100 400 700 a nothing", "90 - - a unverified"]);
}

#[test]
fn the_lasting_outage_of_one_consumer_does_not_hide_a_site_that_fails_later() {
    let outage = json!({ "link": "in", "state": "down", "began_ms": ms(100), "waited_lines": 0 });
    let writers = [
        consumer("c1", json!({ "holes": [gap("a", 5000, None)] })),
        consumer("c2", json!({ "outages": [outage] })),
    ];

    assert_eq!(rows(&writers), ["5000 - - a unverified", "100 - - a,b nothing"]);
}

#[test]
fn the_downtime_of_a_hub_explains_the_outages_of_its_sites() {
    let hub = status("b", json!({ "downtimes": [{ "node": "b", "first_ms": ms(95), "last_ms": ms(400) }] }));
    let site = status("a", json!({ "outages": [outage("b", "refused", [100, 409, 700])] }));

    assert_eq!(rows(&[hub, site]), ["95 400 700 a,b unverified"]);
}

#[test]
fn a_relay_that_lags_during_a_catch_up_is_no_further_incident() {
    let lag = json!({ "link": "g", "state": "lagging", "began_ms": ms(405), "ended_ms": ms(705), "drained_ms": ms(705), "waited_lines": 0 });
    let hub =
        status("b", json!({ "outages": [lag], "neighbours": [{ "name": "a", "last_seen_ms": ms(NOW) }] }));
    let site = status("a", json!({ "outages": [outage("b", "timeout", [100, 400, 700])] }));

    assert_eq!(rows(&[hub, site]), ["100 400 705 a,b nothing"]);
}

#[test]
fn the_outage_of_one_database_does_not_explain_a_gap_in_another() {
    let links = json!([{ "name": "copy", "next_hops": [{ "kind": "graphite", "database": "local:2003" }] }]);
    let site =
        status("a", json!({ "links": links, "outages": [outage("copy", "refused", [100, 900, 900])] }));
    let writer = consumer("c1", json!({ "holes": [gap("a", 130, Some(500))] }));

    assert_eq!(rows(&[site, writer]), ["130 490 500 a nothing", "100 900 900 a nothing"]);
}

#[test]
fn a_relay_lists_a_silent_site_and_does_not_trust_its_last_record() {
    let peer = json!({ "name": "a", "last_seen_ms": ms(100), "silent_since_ms": ms(100) });
    let record = NodeRecord { until_ms: WallTime(ms(100)), ..NodeRecord::default() };
    let relay = [status("b", json!({ "neighbours": [peer], "records": { "a": record } }))];

    assert_eq!(rows(&relay), ["100 - - a unverified"]);
    assert_eq!(IncidentHistory::for_nodes(&relay).missing_records(), ["a"]);
}

#[test]
fn the_losses_of_a_removed_site_stay_on_the_list() {
    let record = own_record(&status("gone", json!({ "losses": [loss("corrupt", 7, 100, 200)] })));
    assert_eq!(rows(&[consumer("c1", json!({ "records": { "gone": record } }))]), ["100 200 - gone 7"]);
}

#[test]
fn the_times_of_a_wrong_clock_are_converted() {
    let mut site = status("a", json!({ "outages": [outage("eu", "timeout", [700, 1000, 1300])] }));
    site.now_ms = WallTime(ms(NOW + 600));
    let writer = consumer(
        "c1",
        json!({ "records": { "a": own_record(&site) }, "origin_clocks_ms": { "a": 600_000 } }),
    );

    assert_eq!(rows(&[site]), ["100 400 700 a nothing"]);
    assert_eq!(rows(&[writer]), ["100 400 700 a nothing"]);
}

#[test]
fn the_summary_says_whose_record_is_missing() {
    let statuses = [consumer("c1", json!({})), status("a", json!({})), status("b", json!({}))];
    assert_eq!(
        history_of(&statuses).latest().summary,
        "Since 2027-01-15 08:00 UTC, the mesh has had no incidents, and Packetboat dropped no metrics, but some may be \
         missing because the record of c2 is missing."
    );
}

#[test]
fn the_summary_names_a_consumer_that_was_replaced_after_an_incident() {
    let site = status("a", json!({ "losses": [loss("corrupt", 7, 100, 200)] }));
    let new_consumer = NodeStatus {
        spool_created_ms: Some(WallTime(ms(5000))),
        ..consumer("c2", json!({}))
    };

    let summary = history_of(&[site, status("b", json!({})), consumer("c1", json!({})), new_consumer])
        .latest()
        .summary;
    assert!(
        summary.ends_with("7 metrics were lost; more may be missing because the record of c2 begins later."),
        "{summary}"
    );
}

#[test]
fn the_delays_of_a_fault_that_is_not_on_record_are_one_incident() {
    let lag = |end| json!([{ "link": "eu", "state": "lagging", "began_ms": ms(160), "ended_ms": ms(end), "drained_ms": ms(end), "waited_lines": 0 }]);
    let sites = [status("a", json!({ "outages": lag(300) })), status("b", json!({ "outages": lag(900) }))];

    assert_eq!(rows(&sites), ["100 900 900 a,b nothing"]);
}

#[test]
fn many_delays_do_not_hide_an_older_loss() {
    let outages: Vec<_> = (1..40)
        .map(|index| outage("eu", "timeout", [0, 20, 30].map(|time| time + 200 * index)))
        .collect();
    let site = status("a", json!({ "outages": outages, "losses": [loss("corrupt", 7, 1, 2)] }));

    let incidents = history_of(&[site]).latest().incidents;
    assert_eq!(incidents.len(), MAX_INCIDENTS_PER_KIND + 1);
    assert_eq!(incidents[MAX_INCIDENTS_PER_KIND].lost, "7");
}

#[test]
fn every_kind_of_stored_fact_is_listed() {
    let mut writer = consumer(
        "c1",
        json!({
            "holes": [{ "origin": "b", "database": "g:2003", "first_ms": ms(5000), "last_ms": ms(5400), "resumed_ms": ms(5400), "downtime_seconds": 360 }],
            "downtimes": [{ "node": "a", "first_ms": ms(4000), "last_ms": ms(4100) }],
            "unverified": [{ "node": "a", "reason": "spool_replaced", "first_ms": ms(3000), "last_ms": ms(3100), "detected_ms": ms(3100) }],
            "database_restarts": [{
                "link": "in", "server": "g:2003", "cause": "connection_lost", "first_ms": ms(1400), "last_ms": ms(2000),
                "detected_ms": ms(2000), "ended_ms": ms(2100), "state": "replayed", "expects_replay": true,
            }],
        }),
    );
    let samples =
        json!({ "site": "a", "reason": "too_old", "lines": 1, "first_ms": ms(10), "last_ms": ms(20) });
    writer.spool.links.push(spool::SpoolLinkReport {
        rejections: vec![serde_json::from_value(samples).unwrap()],
        ..Default::default()
    });

    let incidents = history_of(&[writer]).incidents_since(WallTime::MIN);
    let listed: Vec<_> = incidents
        .iter()
        .map(|incident| (incident.is_loss, &*incident.text))
        .collect();
    assert_eq!(
        listed,
        [
            (true, "g:2003 has a permanent gap for b: the agent was down for 6m"),
            (true, "a was not running"),
            (true, "metrics at a are unverified: its spool was replaced"),
            (
                false,
                "c1 found that g:2003 may have lost its cache (a connection failed), and the latest deliveries are replayed"
            ),
            (
                true,
                "metrics at c1 are unverified: the database rejected 1 metric from a as too_old, and they are set aside"
            ),
        ]
    );
}
