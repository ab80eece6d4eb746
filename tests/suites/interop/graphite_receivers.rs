//! Tests against real receivers of Graphite plaintext, with their packaged default settings (I11).

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use tests::clients::load::send_lines;
use tests::deployment::Deployment;
use tests::deployment::running_agent::RunningAgent;
use tests::points::now_seconds;
use tests::scratch::ScratchDir;
use tests::servers::carbon::packaged::{
    SECONDS_PER_MINUTE, count_missing_in_whisper, format_lines, points_for_new_series,
};
use tests::servers::carbon::{CarbonCache, recommended_carbon_settings};
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

fn victoriametrics_versions() -> impl Iterator<Item = DatabaseProduct> {
    let is_victoria = |kind: &DatabaseProduct| {
        matches!(kind, DatabaseProduct::VictoriaMetrics | DatabaseProduct::NewVictoriaMetrics)
    };
    DatabaseProduct::all().into_iter().filter(is_victoria)
}

/// VictoriaMetrics drops lines with some of these numbers, or stores another value.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn every_receiver_gets_every_number() {
    let numbers =
        ["45.0", "+45.0", ".50", "-.5", "+.5", "45.", "-45.", "007.5", "1.5e-3", ".5e1", "5.e1", "+1E+3"];
    let carbon = CarbonCache::start();
    let databases: Vec<DatabaseServer> = victoriametrics_versions().map(DatabaseServer::start).collect();
    let receivers = databases
        .iter()
        .map(DatabaseServer::graphite_address)
        .chain([carbon.address()])
        .enumerate();
    let links: Vec<String> = receivers
        .map(|(number, address)| format!("{{ name: l{number}, to: \"graphite://{address}\" }}"))
        .collect();
    let edge = RunningAgent::start(ScratchDir::new("numbers"), "", &format!("[{}]", links.join(", ")));

    let time = now_seconds() - SECONDS_PER_MINUTE;
    let mut text = String::new();
    for (metric, number) in numbers.iter().enumerate() {
        writeln!(text, "number.m{metric} {number} {time}.").unwrap();
    }
    send_lines(edge.graphite_address(), &text);

    for (metric, number) in numbers.iter().enumerate() {
        let name = format!("number.m{metric}");
        let expected = number.parse::<f64>().ok();

        poll_until(WAIT_TIMEOUT, &format!("{number} in carbon"), || {
            let actual = carbon.whisper().value(&name, time);
            ok_if(actual == expected, format!("{actual:?}"))
        });
        for database in &databases {
            poll_until(WAIT_TIMEOUT, &format!("{number} in {}", database.kind()), || {
                let actual = database
                    .samples()
                    .get(&name)
                    .and_then(|samples| samples.get(&(time * 1000)).copied());
                ok_if(actual == expected, format!("{actual:?}"))
            });
        }
    }
}

/// A backlog may bring many new metrics at once. Debian's carbon creates 50 files a minute, and drops the values of all
/// other new metrics.
#[test]
fn carbon_keeps_a_backlog_of_new_metrics_with_the_settings_of_the_manual() {
    let missing_with = |settings: &str| {
        let dir = ScratchDir::new("whisper");
        let carbon = CarbonCache::start_with_debian_defaults(dir.path(), settings);
        let edge = RunningAgent::forwarding_to_graphite(carbon.address());

        let points = points_for_new_series("new", 150);
        send_lines(edge.graphite_address(), &format_lines(&points));
        edge.wait_for_empty_backlog();
        wait_until_written_or_dropped(&carbon, &edge, &points);
        count_missing_in_whisper(&carbon.whisper(), &points)
    };

    assert_eq!(missing_with(&recommended_carbon_settings()), 0);
    let missing = missing_with("");
    assert!(missing > 0, "the settings of the manual are no longer needed");
}

/// The Graphite port stores every line that it has acknowledged, unless the disk is full. The manual recommends remote
/// write, which also handles a full disk.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn victoriametrics_keeps_lines_through_bad_ones_and_a_restart() {
    for kind in victoriametrics_versions() {
        let mut database = DatabaseServer::start(kind);
        let edge = RunningAgent::forwarding_to_graphite(database.graphite_address());
        let points = points_for_new_series("kept", 20);
        let (first, rest) = points.split_at(20);

        send_lines(edge.graphite_address(), &format!("tag;none 1 {}\n{}", first[0].1, format_lines(first)));
        edge.wait_for_empty_backlog();

        database.stop();
        send_lines(edge.graphite_address(), &format_lines(rest));
        database.start_again();
        edge.wait_for_empty_backlog();

        poll_until(WAIT_TIMEOUT, "every value", || {
            let samples = database.samples();
            let is_stored = |(name, time, value): &&(String, i64, f64)| {
                samples.get(name).and_then(|samples| samples.get(&(time * 1000))) == Some(value)
            };
            let stored_count = points.iter().filter(is_stored).count();
            ok_if(stored_count == points.len(), format!("{stored_count} of {} in {kind}", points.len()))
        });
    }
}

/// Waits until carbon has written or dropped these points, by sending another value that it writes after them.
fn wait_until_written_or_dropped(carbon: &CarbonCache, edge: &RunningAgent, points: &[(String, i64, f64)]) {
    let find_written_point = || {
        points
            .iter()
            .find(|(name, time, _)| carbon.whisper().value(name, *time).is_some())
    };
    let (name, ..) = poll_until(WAIT_TIMEOUT, "a file", || find_written_point().ok_or("none"));

    let time = now_seconds() / SECONDS_PER_MINUTE * SECONDS_PER_MINUTE;
    send_lines(edge.graphite_address(), &format!("{name} 8 {time}\n"));
    poll_until(WAIT_TIMEOUT, "a later value", || {
        let actual = carbon.whisper().value(name, time);
        ok_if(actual == Some(8.0), format!("{actual:?}"))
    });
}

/// An exporter's response, with labels that Graphite cannot store unchanged.
const EXPORTER_RESPONSE: &str = "disk{name=\"my disk\",path=\"~a;b=\\\"c\\\"\\n%20|é\",empty=\"\"} 7\n";

/// A remote write database receives the original labels, and Graphite receivers get valid tags.
#[test]
fn the_labels_of_an_exporter_arrive() {
    let deployment = Deployment::new("labels", &["edge"]);
    let databases =
        [DatabaseProduct::Prometheus, DatabaseProduct::VictoriaMetrics, DatabaseProduct::VictoriaMetrics]
            .map(DatabaseServer::start);
    let exporter = start_mock_exporter();

    let forward = format!(
        "forward: [{{ name: a, to: \"prometheus+http://{}\" }}, {{ name: b, to: \"prometheus+http://{}\" }}, \
         {{ name: c, to: \"graphite://{}\" }}]",
        databases[0].address(),
        databases[1].address(),
        databases[2].graphite_address()
    );
    let poll = format!("poll: {{ prometheus: \"{exporter}\", every: 10s }}");
    let topology = deployment.topology().agent("edge", &[&forward, &poll]).write();
    let _edge = deployment.start_agent("edge", &topology);

    let labels = format!("disk;instance={exporter};name=my disk;path=~a;b=\"c\"\n%20|é");
    let tags = format!("disk;exported_name=my_disk;instance={exporter};path=_a_b=\"c\"_%20|é");
    for (database, expected) in databases.iter().zip([&labels, &labels, &tags]) {
        poll_until(WAIT_TIMEOUT, "the series of the exporter", || {
            let names: Vec<String> = database.samples().into_keys().collect();
            ok_if(names.contains(expected), format!("{names:?} without {expected:?}"))
        });
    }
}

/// Starts an exporter that responds to each request with [`EXPORTER_RESPONSE`].
fn start_mock_exporter() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();

    std::thread::spawn(move || {
        for client in listener.incoming() {
            let Ok(client) = client else {
                continue;
            };
            respond_to_scrape(client).ok();
        }
    });
    address
}

fn respond_to_scrape(mut client: TcpStream) -> std::io::Result<()> {
    // Skip the request headers.
    for line in BufReader::new(&client).lines().map_while(Result::ok) {
        if line.is_empty() {
            break;
        }
    }

    let head = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        EXPORTER_RESPONSE.len()
    );
    client.write_all((head + EXPORTER_RESPONSE).as_bytes())
}
