//! Memory usage with 10,000 idle producers: less than 100 MiB, or less than 500 MiB with TLS. The executable's resident
//! pages are counted as a fixed amount, because their number varies between runs.

use std::net::SocketAddr;
use std::time::Duration;

use forwarder::tls::TlsClientCredentials;
use forwarder::tls::testing::{CertificateSpec, TestCertificateAuthority};
use futures_util::future::join_all;
use rustix::process::{Resource, getrlimit, setrlimit};
use tests::deployment::Deployment;
use tests::packetboat::PacketboatProcess;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use topology::model::TlsClientSettings;

const PRODUCERS: usize = 10_000;
/// A TLS session costs the test as much as the agent, so the test opens fewer sessions and extrapolates.
const TLS_PRODUCERS: usize = 2_000;
const MIB: usize = 1024 * 1024;
/// The resident pages of a debug build. A release build has half as many.
const EXECUTABLE_RSS_BYTES: usize = 22 * MIB;
/// Number of sessions that the test opens at the same time.
const CONCURRENT_CONNECTS: usize = 50;
/// Number of file descriptors that the test and the agent need in addition to sessions.
const RESERVED_DESCRIPTORS: u64 = 200;
const TEST_TIMEOUT: Duration = Duration::from_secs(240);

/// Logs in, sends a metric, and keeps the session open.
async fn start_idle_session<S: AsyncRead + AsyncWrite + Unpin>(mut stream: S) -> S {
    let frames = "CONNECT\naccept-version:1.2\nhost:h\nheart-beat:0,0\n\n\0\
                SEND\ndestination:/queue/graphite\nreceipt:1\n\na 1 1700000000\0";
    stream.write_all(frames.as_bytes()).await.unwrap();
    stream.flush().await.unwrap();

    let mut response = Vec::new();
    while memchr::memmem::find(&response, b"receipt-id:1").is_none() {
        assert_ne!(
            stream.read_buf(&mut response).await.unwrap(),
            0,
            "{}",
            String::from_utf8_lossy(&response)
        );
    }
    stream
}

async fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    // Otherwise a third of the loopback ports, which other tests need too, would be in TIME_WAIT for a minute.
    stream.set_zero_linger().unwrap();
    stream
}

fn rss_bytes(process: u32) -> usize {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).unwrap();
    EXECUTABLE_RSS_BYTES + line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

/// Raises the soft file descriptor limit, and returns how many sessions it allows, up to `target`. Agents started later
/// inherit the limit.
fn raise_session_limit(target: usize) -> usize {
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();

    let capacity = limit
        .maximum
        .map_or(usize::MAX, |files| usize::try_from(files.saturating_sub(RESERVED_DESCRIPTORS)).unwrap());
    assert!(
        capacity > 2 * CONCURRENT_CONNECTS,
        "raise the hard limit on open files: {capacity} sessions say nothing of {target}"
    );
    if capacity < target {
        eprintln!(
            "the limit on open files has room for {capacity} of {target} sessions, which stand for all"
        );
    }

    target.min(capacity)
}

/// Opens `target` idle producers at `agent`, and checks that [`PRODUCERS`] of them cost less than `max_bytes`.
async fn assert_idle_memory_below<S: AsyncRead + AsyncWrite + Unpin>(
    agent: &PacketboatProcess,
    target: usize,
    max_bytes: usize,
    open: impl AsyncFn() -> S,
) {
    let start_session = async || start_idle_session(open().await).await;

    // One-time allocations triggered by the first sessions do not count towards the per-session cost.
    let mut sessions = join_all((0..CONCURRENT_CONNECTS).map(|_| start_session())).await;
    let baseline_bytes = rss_bytes(agent.pid());

    let open_remaining = async {
        while sessions.len() < target {
            sessions.extend(join_all((0..CONCURRENT_CONNECTS).map(|_| start_session())).await);
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, open_remaining).await.unwrap();

    let used_bytes = rss_bytes(agent.pid());
    let count = sessions.len();
    let bytes_per_session = used_bytes.saturating_sub(baseline_bytes) / (count - CONCURRENT_CONNECTS);
    let projected_bytes = used_bytes + bytes_per_session * PRODUCERS.saturating_sub(count);
    eprintln!(
        "{used_bytes} bytes with {count} sessions, {bytes_per_session} for each: {projected_bytes} with {PRODUCERS}"
    );
    assert!(
        projected_bytes < max_bytes,
        "{projected_bytes} bytes with {PRODUCERS} sessions, of which {count} were open"
    );

    for number in [0, count / 2, count - 1] {
        let session = &mut sessions[number];
        session
            .write_all(b"SEND\ndestination:/queue/graphite\nreceipt:2\n\na 1 1700000000\0")
            .await
            .unwrap();
        session.flush().await.unwrap();
        assert_ne!(session.read(&mut [0; 100]).await.unwrap(), 0, "the session is still open");
    }
}

/// Starts the agent `edge`, whose only input is its STOMP port with this `protocol`.
fn start_agent(deployment: &Deployment, protocol: &str, settings: &[&str]) -> PacketboatProcess {
    let stomp = deployment.node("edge").stomp_address();
    let entry = deployment.http_only_entry("edge").listen(protocol, stomp);
    let topology = deployment.topology().custom_agent(&entry, settings).write();
    deployment.start_agent("edge", &topology)
}

fn block_on(script: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
        .block_on(script);
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn ten_thousand_idle_producers_use_little_memory() {
    let deployment = Deployment::new("standing", &["edge"]);
    let stomp = deployment.node("edge").stomp_address();
    let sessions = raise_session_limit(PRODUCERS);

    let agent = start_agent(&deployment, "stomp", &[]);
    block_on(assert_idle_memory_below(&agent, sessions, 100 * MIB, async || connect(stomp).await));
}

#[test]
#[ignore = "slow; tests/run includes it"]
fn ten_thousand_idle_producers_over_tls_use_little_memory() {
    let deployment = Deployment::new("tls_standing", &["edge"]);
    let scratch = deployment.scratch();
    let stomp = deployment.node("edge").stomp_address();
    let ca = TestCertificateAuthority::new("our ca");
    let server = ca
        .issue(CertificateSpec::for_hosts(&["127.0.0.1"]))
        .write_files(scratch.path(), "server");
    let client = ca
        .issue(CertificateSpec::for_hosts(&["web-1.test"]))
        .write_files(scratch.path(), "client");
    let ca = ca.write_file(scratch.path(), "ca");
    let tls = format!(
        "tls: {{ cert: {}, key: {}, client_ca: {} }}",
        server.cert.display(),
        server.key.display(),
        ca.display()
    );
    let sessions = raise_session_limit(TLS_PRODUCERS);

    let agent = start_agent(&deployment, "stomp+tls", &[&tls]);
    block_on(async {
        let files = TlsClientCredentials::load(&TlsClientSettings { ca: Some(ca), identity: Some(client) })
            .await
            .unwrap();
        let open = async || files.connect(connect(stomp).await, "127.0.0.1").await.unwrap();
        assert_idle_memory_below(&agent, sessions, 500 * MIB, open).await;
    });
}
