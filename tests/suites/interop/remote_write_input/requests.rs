//! Tests the responses to remote write requests, and samples that a scrape never produces.

use std::ffi::OsStr;
use std::process::{Command, Output};

use prost::Message as _;
use tests::certificates::CertificateAuthority;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, hash_passcode, run_packetboat};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::remote_write::{DatabaseProduct, DatabaseServer};
use tests::wait::{ok_if, poll_until};

use super::message::{
    ProtoHistogram, ProtoRequestV2, ProtoSeriesV1, ProtoSeriesV2, RemoteWriteReply, encode_request,
    encode_snappy, float_series, post,
};
use super::{WAIT_TIMEOUT, query_database};

const STALE_MARKER: f64 = f64::from_bits(0x7ff0_0000_0000_0002);
const WRITE_PATH: &str = "/api/v1/write";
const V2_CONTENT_TYPE: (&str, &str) =
    ("Content-Type", "application/x-protobuf;proto=io.prometheus.write.v2.Request");

/// An agent with a listener for remote write. Fields are dropped in order.
struct RemoteWriteFixture {
    edge: PacketboatProcess,
    port: TestPort,
    deployment: Deployment,
}

impl RemoteWriteFixture {
    /// `extra_keys` contains extra topology keys for the agent.
    fn start(extra_keys: &[&str]) -> Self {
        let deployment = Deployment::new("remote-write-in", &["edge"]);
        let port = TestPort::reserve();

        let entry = deployment.agent_entry("edge").listen("remote_write", port.address());
        let topology = deployment
            .topology()
            .setting("queues: { /queue/small: { max_size: 16MiB } }")
            .custom_agent(&entry, extra_keys)
            .write();
        Self {
            edge: deployment.start_agent("edge", &topology),
            port,
            deployment,
        }
    }

    fn write(&self, path: &str, headers: &[(&str, &str)], body: &[u8]) -> RemoteWriteReply {
        post(self.port.address(), path, headers, body)
    }

    /// The reasons for the client problems in the status.
    fn client_errors(&self) -> String {
        let status = self.edge.status();
        let Some(clients) = status["troubled_clients"].as_array() else {
            return String::new();
        };
        clients
            .iter()
            .filter_map(|client| client["reason"].as_str())
            .collect()
    }

    fn run_command(&self, words: &[&str]) -> Output {
        let dir = self.deployment.path("edge").display().to_string();
        run_packetboat(&[words, &["--dir", &dir]].concat())
    }
}

/// The response is a receipt: the samples survive a `kill -9`.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn names_values_and_times_arrive_as_they_were_sent() {
    let kind = DatabaseProduct::Prometheus3;
    let mut database = DatabaseServer::start(kind);
    database.stop();
    let link =
        format!("name: db, to: \"prometheus+http://{}\", labels: ['{{app}}.{{name}}']", database.address());
    let mut fixture = RemoteWriteFixture::start(&[&format!("forward: {{ {link} }}")]);

    let values =
        [-0.0, f64::NAN, f64::INFINITY, f64::NEG_INFINITY, 0.1 + 0.2, f64::MAX, 5e-324, STALE_MARKER];
    let labels = [("k8s.pod name", "a;b\n\u{200b}c"), ("name", "~")];
    let first_ms = now_seconds() * 1000 - 5003;
    let response = fixture.write(
        WRITE_PATH,
        &[],
        &encode_request([float_series("http.größe 1", &labels, first_ms, &values)]),
    );
    assert_eq!((response.status(), response.written_counts()), (204, ["8", "0", "0"]));

    fixture.edge.kill();
    database.start_again();
    fixture.edge.restart();
    fixture.edge.wait_until_ready();
    wait_for_empty_backlog(&fixture.edge, "db");

    let query_at = |ms| query_database(database.address(), r#"{name="~"}"#, first_ms + ms);
    let expected = serde_json::json!({ "__name__": "http.größe 1", labels[0].0: labels[0].1, "name": "~" });
    for (ms, value) in (0..).zip(&values[..7]) {
        let results = query_at(ms);
        assert_eq!(results[0]["metric"], expected);
        assert_eq!(
            results[0]["value"][1]
                .as_str()
                .unwrap()
                .parse::<f64>()
                .unwrap()
                .to_bits(),
            value.to_bits()
        );
    }
    assert!(
        query_at(-1).is_empty() && query_at(7).is_empty(),
        "the series begins in time, and ends with its stale marker"
    );
}

#[test]
fn zstd_long_labels_and_extra_labels_arrive_and_a_repeated_request_arrives_once() {
    let database = DatabaseServer::start(DatabaseProduct::Prometheus);
    let fixture = RemoteWriteFixture::start(&[&format!(
        "forward: {{ name: db, to: \"prometheus+http://{}\" }}",
        database.address()
    )]);

    let now_ms = now_seconds() * 1000;
    let long = "x y".repeat(2000);
    let all_series = [
        float_series("a", &[("long", &long), ("site", "own")], now_ms, &[1.0, 2.0]),
        ProtoSeriesV1::histogram("h", now_ms, 1),
    ];
    let message = snap::raw::Decoder::new()
        .decompress_vec(&encode_request(all_series))
        .unwrap();

    for _ in 0..2 {
        let body = zstd::encode_all(&message[..], 1).unwrap();
        let response =
            fixture.write("/api/v1/write?extra_label=site%3Deast", &[("Content-Encoding", "zstd")], &body);
        assert_eq!((response.status(), response.written_counts()), (204, ["2", "1", "1"]));
    }

    assert_eq!(fixture.edge.metrics().sum("packetboat_accepted_metrics_total"), Some(3.0));
    poll_until(WAIT_TIMEOUT, "the status to name the setting for histograms", || {
        let problems = fixture.edge.status()["problems"].to_string();
        ok_if(
            problems.contains("rejected 1 metric from edge") && problems.contains("native-histograms"),
            problems,
        )
    });
    assert_eq!(database.samples()[&format!("a;long={long};site=east")].len(), 2);
}

/// Prometheus stores the valid samples of a partially rejected request, and would reject them on a retry.
#[test]
#[cfg_attr(without = "testing", ignore)]
fn over_version_2_only_the_rejected_samples_are_set_aside() {
    let database = DatabaseServer::start(DatabaseProduct::Prometheus3);
    let fixture = RemoteWriteFixture::start(&[&format!(
        "forward: {{ name: db, to: \"prometheus+http://{}\" }}",
        database.address()
    )]);

    let symbols = ["", "__name__", "a", "b", "c"].map(str::to_owned);
    let now_ms = now_seconds() * 1000;
    // Each of `runs` is the symbol of a name, and the age of its three samples.
    let write = |runs: &[(u32, i64)], expected: [u64; 2]| {
        let run = |&(name, age_ms): &(u32, i64)| ProtoSeriesV2 {
            labels: vec![1, name],
            samples: float_series("", &[], now_ms - age_ms, &[1.0; 3]).samples,
            ..ProtoSeriesV2::default()
        };
        let body = encode_snappy(&ProtoRequestV2 {
            symbols: symbols.to_vec(),
            series: runs.iter().map(run).collect(),
        });
        assert_eq!(fixture.write(WRITE_PATH, &[V2_CONTENT_TYPE], &body).status(), 204);
        poll_until(WAIT_TIMEOUT, "so many samples to be delivered and set aside", || {
            let link = fixture.edge.status()["spool"]["links"][0].clone();
            ok_if(link["delivered"]["lines"] == expected[0] && link["aside"]["lines"] == expected[1], link)
        });
    };

    write(&[(2, 5000)], [3, 0]);
    write(&[(2, 9000), (3, 9000)], [6, 3]);
    write(&[(3, 0), (4, 3 * 3_600_000), (4, 0)], [12, 6]);
    assert_eq!(
        database
            .samples()
            .values()
            .map(|samples| samples.len())
            .sum::<usize>(),
        12
    );
}

#[test]
fn rules_and_routes_see_the_series_of_a_request() {
    let databases = [(); 2].map(|()| DatabaseServer::start(DatabaseProduct::Prometheus));
    let link = |name: &str, index: usize| {
        format!("name: {name}, to: \"prometheus+http://{}\"", databases[index].address())
    };
    let links = format!("forward: [{{ {} }}, {{ {}, match: [web_*] }}]", link("rest", 0), link("web", 1));
    let fixture =
        RemoteWriteFixture::start(&[&links, "rules: [{ drop: secret }, { rename: old, to: web_new }]"]);

    let all_series = ["secret", "old", "other"]
        .map(|name| float_series(name, &[("a", "b c")], now_seconds() * 1000, &[1.0]));
    assert_eq!(fixture.write(WRITE_PATH, &[], &encode_request(all_series)).status(), 204);
    for link in ["rest", "web"] {
        wait_for_empty_backlog(&fixture.edge, link);
    }

    assert_eq!(
        databases
            .each_ref()
            .map(|database| database.samples().into_keys().collect::<Vec<_>>()),
        [["other;a=b c"], ["web_new;a=b c"]]
    );
}

#[test]
fn graphite_gets_only_the_numbers() {
    let sink = MockGraphite::standalone();
    let fixture = RemoteWriteFixture::start(&[&forward_to_graphite("g", sink.address())]);

    // The first batch has no line for Graphite at all.
    for values in [&[STALE_MARKER][..], &[f64::NAN, 7.0, f64::INFINITY]] {
        let body = encode_request([float_series("a.b", &[("c", "d e")], 1_700_000_000_000, values)]);
        assert_eq!(fixture.write(WRITE_PATH, &[], &body).status(), 204);
        poll_until(WAIT_TIMEOUT, "a receipt of Graphite", || {
            let sent = fixture.edge.metrics().sum("packetboat_forwarded_metrics_total");
            ok_if(sent >= Some(values.len() as f64), format!("{sent:?}"))
        });
    }

    wait_for_empty_backlog(&fixture.edge, "g");
    // The ledger parses only whole-second timestamps.
    assert_eq!(sink.ledger().line_count(), 1);
    assert_eq!(sink.ledger().malformed_lines(), ["a.b;c=d_e 7 1700000000.001"]);
}

#[test]
fn data_that_can_never_be_accepted_get_4xx_and_are_counted() {
    let fixture = RemoteWriteFixture::start(&[]);
    let now_ms = now_seconds() * 1000;
    let long = "x".repeat(20_000);
    let good = || float_series("good", &[], now_ms, &[1.0]);

    let response = fixture.write(
        WRITE_PATH,
        &[],
        &encode_request([float_series("long", &[("a", &long)], now_ms, &[1.0]), good()]),
    );
    assert_eq!((response.status(), response.written_counts()), (400, ["1", "0", "0"]));
    assert!(
        response
            .0
            .body()
            .starts_with("1 lines rejected, such as: too_long: long;a=xxx"),
        "{}",
        response.0.body()
    );

    let dead_letters = fixture.run_command(&["spool", "dead-letters"]);
    assert!(String::from_utf8_lossy(&dead_letters.stdout).contains("long;a=xxx"), "{dead_letters:?}");

    let version_2 = |histograms, exemplars| {
        let histogram = ProtoHistogram { count: 1, zeros: 1, time_ms: now_ms }.encode_to_vec();
        let histograms = vec![histogram; histograms];
        let exemplars = vec![Vec::new(); exemplars];
        let series = vec![ProtoSeriesV2 {
            labels: vec![1, 2],
            samples: good().samples,
            histograms,
            exemplars,
        }];
        encode_snappy(&ProtoRequestV2 {
            symbols: ["", "__name__", "good"].map(str::to_owned).into(),
            series,
        })
    };
    let response = fixture.write(WRITE_PATH, &[V2_CONTENT_TYPE], &version_2(2, 3));
    assert_eq!((response.status(), response.written_counts()), (204, ["1", "2", "3"]));

    let status = |path, headers: &[_], body: &[u8]| fixture.write(path, headers, body).status();
    assert_eq!(status(WRITE_PATH, &[], &version_2(0, 0)), 400);
    assert_eq!(status(WRITE_PATH, &[], b"good 1 1700000000\n"), 400);
    assert_eq!(status(WRITE_PATH, &[], &[0xff, 0xff, 0xff, 0xff, 0x07]), 413, "it says to hold 2 GiB");
    assert_eq!(status(WRITE_PATH, &[], &vec![0; 17 << 20]), 413);
    assert_eq!(status(WRITE_PATH, &[("Content-Encoding", "zstd")], &encode_request([good()])), 400);
    assert_eq!(status("/api/v1/write?extra_label=a", &[], &encode_request([good()])), 400);
    assert_eq!(
        status(WRITE_PATH, &[("Content-Type", "application/x-protobuf;proto=v3")], &encode_request([good()])),
        415
    );
    assert_eq!(status("/api/v1/write/queue/none", &[], &encode_request([good()])), 404);
    assert_eq!(fixture.edge.metrics().sum("packetboat_accepted_metrics_total"), Some(4.0));
}

#[test]
fn the_status_names_a_sender_that_drops_its_samples() {
    let fixture = RemoteWriteFixture::start(&[]);
    let error_for = |path, headers: &[_]| {
        fixture.write(path, headers, &encode_request([float_series("a", &[], 1_700_000_000_000, &[1.0])]));
        fixture.client_errors()
    };

    assert!(error_for("/api/v1/push", &[]).contains("the path must be /api/v1/write"));
    assert!(error_for(WRITE_PATH, &[("Content-Type", "text/plain")]).contains("Content-Type"));
    assert!(error_for(WRITE_PATH, &[("Content-Encoding", "gzip")]).contains("must be snappy"));
}

#[test]
fn a_full_queue_and_a_drain_get_503() {
    let fixture = RemoteWriteFixture::start(&[]);
    let mut random = tests::seeded_rng();
    let mut write = |path| {
        // Such labels fill a spool quickly, because they hardly compress.
        let bulky = |_| {
            let label: String = (0..120).map(|_| format!("{:032x}", random.u128(..))).collect();
            float_series("a", &[("b", &label)], 1_700_000_000_000, &[1.0])
        };
        let response = fixture.write(path, &[], &encode_request((0..200).map(bulky)));
        (response.status(), response.header("Retry-After").to_owned())
    };

    let retry_later = (503, "10".to_owned());
    let rejection = (0..1000)
        .map(|_| write("/api/v1/write/queue/small"))
        .find(|(status, _)| *status != 204);
    assert_eq!(rejection.as_ref(), Some(&retry_later));
    assert_eq!(write(WRITE_PATH).0, 204, "the other queue has room");

    // The agent has no link, so the drain never finishes.
    let drain = fixture.run_command(&["drain", "--timeout", "1ms"]);
    poll_until(WAIT_TIMEOUT, "a refusal", || ok_if(write(WRITE_PATH) == retry_later, format!("{drain:?}")));
}

#[test]
fn a_sender_beyond_its_rate_gets_whole_requests_accepted_or_rejected() {
    let fixture = RemoteWriteFixture::start(&["limits: { lines_per_second: 1 }"]);
    let request = encode_request([float_series("a", &[], 1_700_000_000_000, &[1.0; 5000])]);
    assert_eq!([(); 2].map(|()| fixture.write(WRITE_PATH, &[], &request).status()), [204, 503]);
    assert_eq!(fixture.edge.metrics().sum("packetboat_accepted_metrics_total"), Some(5000.0));
    assert!(fixture.client_errors().contains("lines_per_second"));
}

#[test]
fn a_sender_at_its_series_limit_learns_which_samples_are_rejected() {
    let fixture = RemoteWriteFixture::start(&["limits: { series_per_client: 2 }"]);
    let write = |users: &[&str], time_ms| {
        let request = encode_request(
            users
                .iter()
                .map(|user| float_series("hits", &[("user", user)], time_ms, &[1.0])),
        );
        let response = fixture.write(WRITE_PATH, &[], &request);
        (response.status(), response.written_counts()[0].to_owned())
    };

    assert_eq!(write(&["a", "b"], 1_700_000_000_000), (204, "2".to_owned()));
    assert_eq!(write(&["b", "c", "a", "d"], 1_700_000_001_000), (400, "2".to_owned()));
    assert_eq!(fixture.edge.status()["series"]["clients"][0]["growing"], "hits;user=");
}

#[test]
fn users_and_their_prefixes_guard_the_listener() {
    let hash = hash_passcode("correct horse");
    let web = format!("passcode_hash: \"{hash}\", send: /queue/graphite, prefixes: web_");
    let fixture = RemoteWriteFixture::start(&[&format!("users: {{ web: {{ {web} }} }}")]);
    let status = |name, headers: &[_]| {
        fixture
            .write(WRITE_PATH, headers, &encode_request([float_series(name, &[], 1_700_000_000_000, &[1.0])]))
            .status()
    };

    // `web:correct horse`
    let login = [("Authorization", "Basic d2ViOmNvcnJlY3QgaG9yc2U=")];
    assert_eq!([status("web_a", &login), status("other", &login), status("web_a", &[])], [204, 400, 401]);
    assert!(
        fixture
            .client_errors()
            .contains("configure `basic_auth` on the sender"),
        "{}",
        fixture.client_errors()
    );
}

#[test]
fn the_listener_over_tls_asks_for_a_client_certificate() {
    let deployment = Deployment::new("remote-write-in", &["edge"]);
    let port = TestPort::reserve();

    let authority = CertificateAuthority::new(deployment.scratch().path(), "ca");
    let server = authority.issue("edge", &["DNS:localhost"], 1);
    let client = authority.issue("client", &["DNS:client"], 1);
    let [cert, key, ca] =
        [server.cert, server.key, authority.cert_path()].map(|path| path.display().to_string());
    let tls = format!("tls: {{ cert: {cert}, key: {key}, client_ca: {ca} }}");
    let entry = deployment
        .agent_entry("edge")
        .listen("remote_write+tls", port.address());
    let topology = deployment
        .topology()
        .with_self_metrics()
        .custom_agent(&entry, &[&tls])
        .write();
    let _edge = deployment.start_agent("edge", &topology);

    let file = deployment.path("body");
    std::fs::write(&file, encode_request([float_series("a", &[], 1_700_000_000_000, &[1.0])])).unwrap();

    let status = |extra_args: &[&OsStr]| {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--ipv4", "--max-time", "60", "--write-out", "%{http_code}", "--cacert", &ca]);
        curl.args([
            "-H",
            "Content-Type: application/x-protobuf",
            "--data-binary",
            &format!("@{}", file.display()),
        ]);
        let output = curl
            .args(extra_args)
            .arg(format!("https://localhost:{}{WRITE_PATH}", port.number()))
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    };

    assert_eq!(
        status(&["--cert".as_ref(), client.cert.as_ref(), "--key".as_ref(), client.key.as_ref()]),
        "204"
    );
    assert_eq!(status(&[]), "000", "no answer");
}
