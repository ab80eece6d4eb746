//! Sends metric lines over HTTP POST with curl, as a script would.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::process::Signal;
use tests::deployment::node::wait_for_empty_backlog;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, hash_passcode, run_packetboat};
use tests::ports::TestPort;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const PASSCODE: &str = "correct horse";

/// An agent with a POST listener, and a Graphite that counts. Fields are dropped in order.
struct HttpPostAgent {
    edge: PacketboatProcess,
    post_port: TestPort,
    sink: MockGraphite,
    deployment: Deployment,
}

impl HttpPostAgent {
    /// `extra_settings` contains extra topology keys for the agent.
    fn start(extra_settings: &[&str]) -> Self {
        let deployment = Deployment::new("post", &["edge"]);
        let sink = MockGraphite::standalone();
        let post_port = TestPort::reserve();

        let entry = deployment.agent_entry("edge").listen("post", post_port.address());
        let forward = forward_to_graphite("graphite", sink.address());
        let settings = [&[forward.as_str()], extra_settings].concat();
        let topology = deployment
            .topology()
            .setting("queues: [/queue/billing]")
            .custom_agent(&entry, &settings)
            .write();

        Self {
            edge: deployment.start_agent("edge", &topology),
            post_port,
            sink,
            deployment,
        }
    }

    /// Runs curl with these arguments and `body` as its input. Returns the response's status and body.
    fn post_with_curl(&self, path: &str, arguments: &[&str], body: &[u8]) -> (u16, String) {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--max-time", "60", "--data-binary", "@-", "--write-out", "%{http_code}"]);
        curl.args(arguments)
            .arg(format!("http://{}{path}", self.post_port.address()));
        let mut curl = curl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        curl.stdin.take().unwrap().write_all(body).unwrap();

        let response = String::from_utf8(curl.wait_with_output().unwrap().stdout).unwrap();
        let (text, status) = response.split_at(response.len() - 3);
        (status.parse().unwrap(), text.to_owned())
    }
}

/// Compresses `input` with `program`.
fn compress_with(program: &str, input: &[u8]) -> Vec<u8> {
    let mut child = Command::new(program)
        .arg("-c")
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut stdin = child.stdin.take().unwrap();
    std::thread::scope(|scope| {
        scope.spawn(move || stdin.write_all(input).unwrap());
        child.wait_with_output().unwrap().stdout
    })
}

/// The response is a receipt: the metrics survive a `kill -9`.
#[test]
fn posted_lines_are_on_disk_once_they_are_acknowledged() {
    let mut fixture = HttpPostAgent::start(&[]);
    fixture.sink.proxy().go_offline();
    let lines: String = (0..100_000)
        .map(|number| format!("m{number} {number} 1700000000\n"))
        .collect();
    let accepted = |count| (200, format!("{count} metrics accepted\n"));

    assert_eq!(fixture.post_with_curl("/", &[], lines.as_bytes()), accepted(100_000));
    assert_eq!(fixture.post_with_curl("/", &[], b"last 1"), accepted(1), "curl -d removes line ends");

    let gzip = compress_with("gzip", lines.as_bytes());
    assert_eq!(fixture.post_with_curl("/", &["-H", "Content-Encoding: gzip"], &gzip), accepted(100_000));
    let concatenated_gzip =
        [compress_with("gzip", b"first 1\n"), compress_with("gzip", b"second 2\n")].concat();
    assert_eq!(
        fixture.post_with_curl("/", &["-H", "Content-Encoding: gzip"], &concatenated_gzip),
        accepted(2),
        "as `cat *.gz` makes it"
    );

    let zstd = zstd::encode_all(lines.as_bytes(), 1).unwrap();
    assert_eq!(
        fixture.post_with_curl("/queue/graphite", &["-H", "Content-Encoding: zstd"], &zstd),
        accepted(100_000)
    );

    fixture.edge.signal(Signal::KILL);
    fixture.edge.wait_for_exit(WAIT_TIMEOUT);
    fixture.sink.proxy().restore();
    fixture.edge.restart();
    fixture.edge.wait_until_ready();

    wait_for_empty_backlog(&fixture.edge, "graphite");
    poll_until(WAIT_TIMEOUT, "all lines", || {
        let count = fixture.edge.metrics().sum("packetboat_forwarded_metrics_total");
        ok_if(count == Some(300_003.0), format!("{count:?}"))
    });
}

#[test]
fn the_response_reports_lines_over_the_cardinality_limit() {
    let fixture = HttpPostAgent::start(&["limits: { series_per_client: 2 }"]);
    let rejected = "2 lines rejected: new series over `limits.series_per_client`\n";

    assert_eq!(
        fixture.post_with_curl("/", &[], b"a 1\nb 1\nc 1\nd 1\n"),
        (200, format!("2 metrics accepted\n{rejected}"))
    );
    assert_eq!(
        fixture.post_with_curl("/", &[], b"c 1\nd 1\n"),
        (400, format!("0 metrics accepted\n{rejected}"))
    );
}

#[test]
fn a_bad_request_gets_a_helpful_response() {
    let fixture = HttpPostAgent::start(&[]);

    let (status, text) = fixture.post_with_curl("/", &[], b"good 1 1700000000\nbad one two\n");
    assert_eq!(
        (status, &*text),
        (
            200,
            "1 metrics accepted\n1 lines rejected, such as:\nvalue: bad one two (the value is not a finite number; \
            write it like 12 or -0.5, and put no space in the name)\n"
        )
    );
    assert_eq!(fixture.post_with_curl("/", &[], b"nonsense\n").0, 400);

    let (status, text) = fixture.post_with_curl("/queue/x", &[], b"a 1\n");
    assert_eq!(
        (status, &*text),
        (
            404,
            "there is no queue /queue/x; the path must be `/` or one of: /queue/graphite, /queue/billing\n"
        )
    );

    assert_eq!(fixture.post_with_curl("/", &["-X", "GET"], b"").0, 405);
    assert_eq!(
        fixture
            .post_with_curl("/", &["-H", "Origin: http://evil.example"], b"a 1\n")
            .0,
        403
    );
    assert_eq!(
        fixture
            .post_with_curl("/", &["-H", "Content-Encoding: br"], b"a 1\n")
            .0,
        415
    );
    assert_eq!(
        fixture
            .post_with_curl("/", &["-H", "Content-Encoding: gzip"], b"a 1\n")
            .0,
        400
    );

    let dead_letters = run_packetboat(&[
        "spool",
        "dead-letters",
        "--dir",
        &fixture.deployment.path("edge").display().to_string(),
    ]);
    assert!(String::from_utf8_lossy(&dead_letters.stdout).contains("bad one two"), "{dead_letters:?}");
}

/// Each zstd decoder uses 8 MiB, so the number of concurrent decoders is limited.
#[test]
fn only_a_few_requests_may_send_zstd_at_once() {
    let fixture = HttpPostAgent::start(&[]);
    let zstd = zstd::encode_all(&b"a 1\n"[..], 1).unwrap();
    let wait_for_status = |status| {
        poll_until(WAIT_TIMEOUT, "the status", || {
            let actual_status = fixture
                .post_with_curl("/", &["-H", "Content-Encoding: zstd"], &zstd)
                .0;
            ok_if(actual_status == status, actual_status)
        });
    };
    let begin_request = || {
        let mut request = TcpStream::connect(fixture.post_port.address()).unwrap();
        let head = "POST / HTTP/1.1\r\nHost: edge\r\nContent-Encoding: zstd\r\nContent-Length: 100\r\n\r\n";
        request.write_all(head.as_bytes()).unwrap();
        request
    };

    let requests: Vec<TcpStream> = (0..16).map(|_| begin_request()).collect();
    wait_for_status(429);
    assert_eq!(fixture.post_with_curl("/", &[], b"a 1\n").0, 200);

    drop(requests);
    wait_for_status(200);
}

/// Some clients, such as Python's http.client, read the response only after sending the whole body.
#[test]
fn a_client_with_a_large_body_learns_why_it_is_rejected() {
    let fixture = HttpPostAgent::start(&[]);
    let body = b"a 1\n".repeat(2_000_000);

    let mut request = TcpStream::connect(fixture.post_port.address()).unwrap();
    write!(request, "POST /queue/x HTTP/1.1\r\nHost: edge\r\nContent-Length: {}\r\n\r\n", body.len())
        .unwrap();
    request.write_all(&body).unwrap();

    let mut response = [0; 12];
    request.read_exact(&mut response).unwrap();
    assert_eq!(&response, b"HTTP/1.1 404");
}

#[test]
fn users_need_their_passcode_and_may_send_only_their_metrics() {
    let hash = hash_passcode(PASSCODE);
    let users =
        format!("users: {{ web: {{ passcode_hash: \"{hash}\", send: /queue/graphite, prefixes: web. }} }}");
    let fixture = HttpPostAgent::start(&[&users]);
    let credentials = format!("web:{PASSCODE}");

    let (status, text) = fixture.post_with_curl("/", &["-u", &credentials], b"web.a 1\nother 1\n");
    assert_eq!((status, text.contains("not_allowed: other 1 ")), (200, true), "{text}");
    assert_eq!(
        fixture
            .post_with_curl("/queue/billing", &["-u", &credentials], b"web.a 1\n")
            .0,
        403
    );

    assert_eq!(fixture.post_with_curl("/", &["-u", "web:wrong"], b"web.a 1\n").0, 401);
    let (status, text) = fixture.post_with_curl("/", &[], b"web.a 1\n");
    assert_eq!((status, text.contains("curl -u LOGIN")), (401, true), "{text}");
}
