//! Tests two agents linked over mutual TLS, and their HTTPS endpoints.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use access::tls::testing::{TEST_TIMEOUT, TlsFixture};
use forwarder::Clock;
use forwarder::tls::TlsClientCredentials;
use forwarder::tls::testing::{CertificateSpec, IssuedTestCertificate};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use topology::Topology;

use crate::node;
use crate::node::reload::TopologyReloader;
use crate::node::setup::NodeSetup;
use crate::node::socket_store::SocketStore;

/// Distinct ports that were free a moment ago.
fn free_ports<const N: usize>() -> [u16; N] {
    let listeners = [(); N].map(|()| std::net::TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap());
    listeners.map(|listener| listener.local_addr().unwrap().port())
}

/// The ports of the two agents.
struct TlsMeshPorts {
    us_stomp: u16,
    us_https: u16,
    eu_stomp: u16,
    eu_https: u16,
}

fn topology_yaml(fixture: &TlsFixture, ports: &TlsMeshPorts) -> String {
    let TlsMeshPorts { us_stomp, us_https, eu_stomp, eu_https } = ports;
    let dir = fixture.dir.path().display();
    format!(
        "mesh: acme
agents:
  us:
    host: localhost
    listen: {{ stomp: 127.0.0.1:{us_stomp}, https: 127.0.0.1:{us_https} }}
    spool: {{ dir: {dir}/us }}
    tls: {{ ca: {dir}/ca.pem, cert: {dir}/client.pem, key: {dir}/client.key }}
    forward: {{ to: eu }}
  eu:
    host: localhost
    listen: {{ stomp+tls: 127.0.0.1:{eu_stomp}, https: 127.0.0.1:{eu_https} }}
    spool: {{ dir: {dir}/eu }}
    tls: {{ ca: {dir}/ca.pem, cert: {dir}/server.pem, key: {dir}/server.key, client_ca: {dir}/ca.pem }}
"
    )
}

/// Returns a node's response to a GET, or an empty string if the node is not listening yet.
async fn https_get(
    fixture: &TlsFixture,
    identity: Option<&IssuedTestCertificate>,
    port: u16,
    path: &str,
) -> String {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let files = TlsClientCredentials::load(&fixture.client_settings(identity))
        .await
        .unwrap();
    let Ok(stream) = TcpStream::connect(address).await else {
        return String::new();
    };
    let mut stream = files.connect(stream, "localhost").await.unwrap();

    stream
        .write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes())
        .await
        .unwrap();
    stream.flush().await.unwrap();

    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

async fn wait_for_text(
    fixture: &TlsFixture,
    identity: Option<&IssuedTestCertificate>,
    port: u16,
    path: &str,
    expected: &str,
) -> String {
    let mut response = String::new();
    let poll = async {
        loop {
            response = https_get(fixture, identity, port, path).await;
            if response.contains(expected) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };

    let result = timeout(TEST_TIMEOUT, poll).await;
    assert!(result.is_ok(), "no {expected:?} in {response}");
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn agents_forward_over_mutual_tls_and_serve_metrics_over_https() {
    let fixture = TlsFixture::new();
    let client = fixture
        .ca
        .issue(CertificateSpec::for_hosts(&["localhost", "us.test"]));
    client.write_files(fixture.dir.path(), "client");
    fixture.ca.write_file(fixture.dir.path(), "ca");
    // Links connect to a loopback node by IP address.
    fixture
        .ca
        .issue(CertificateSpec::for_hosts(&["localhost", "127.0.0.1"]))
        .write_files(fixture.dir.path(), "server");

    let [us_stomp, us_https, eu_stomp, eu_https] = free_ports();
    let ports = TlsMeshPorts { us_stomp, us_https, eu_stomp, eu_https };
    let mesh = Topology::parse(&topology_yaml(&fixture, &ports)).unwrap();
    let stop = CancellationToken::new();
    let run = |name: &str| {
        let agent = NodeSetup::for_agent(&mesh, name).unwrap();
        let stop = stop.clone();
        async move {
            node::run(agent, Clock::system(), TopologyReloader::disabled(), SocketStore::default(), stop)
                .await
                .unwrap()
        }
    };

    let test = async {
        wait_for_text(&fixture, None, ports.us_https, "/readyz", "accepting").await;
        wait_for_text(&fixture, Some(&client), ports.eu_https, "/readyz", "accepting").await;

        let mut producer = TcpStream::connect((Ipv4Addr::LOCALHOST, ports.us_stomp))
            .await
            .unwrap();
        let frames =
            "CONNECT\naccept-version:1.2\nhost:h\n\n\0SEND\ndestination:/queue/graphite\n\na 1 1700000001\0";
        producer.write_all(frames.as_bytes()).await.unwrap();
        wait_for_text(
            &fixture,
            None,
            ports.us_https,
            "/metrics",
            "packetboat_forwarded_metrics_total{to=\"eu\"} 1",
        )
        .await;

        let metrics = https_get(&fixture, Some(&client), ports.eu_https, "/metrics").await;
        assert!(metrics.starts_with("HTTP/1.0 200 OK"), "{metrics}");
        assert!(metrics.contains("packetboat_accepted_metrics_total{input=\"node\"} 1"), "{metrics}");
        let dir = fixture.dir.path().display();
        assert!(
            metrics.contains(&format!("packetboat_certificate_stale{{file=\"{dir}/server.pem\"}} 0")),
            "{metrics}"
        );
        let expected = format!("packetboat_certificate_expiry_seconds{{file=\"{dir}/client.pem\"}} 2");
        wait_for_text(&fixture, None, ports.us_https, "/metrics", &expected).await;

        // A node with a `client_ca` serves nothing to a client without a certificate.
        let files = TlsClientCredentials::load(&fixture.client_settings(None))
            .await
            .unwrap();
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, ports.eu_https))
            .await
            .unwrap();
        if let Ok(mut stream) = files.connect(stream, "localhost").await {
            assert!(stream.read(&mut [0]).await.is_err());
        }

        let mut plain_client = TcpStream::connect((Ipv4Addr::LOCALHOST, ports.us_https))
            .await
            .unwrap();
        plain_client
            .write_all(b"GET /metrics HTTP/1.0\r\n\r\n")
            .await
            .unwrap();
        let mut response = String::new();
        plain_client.read_to_string(&mut response).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 400 ") && response.contains("use https://"), "{response}");

        stop.cancel();
    };

    tokio::join!(run("us"), run("eu"), test);
}
