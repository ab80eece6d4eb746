//! Tests with real sockets and real files.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use forwarder::Clock;
use forwarder::tls::testing::{
    CertificateSpec, IssuedTestCertificate, TestCertificateAuthority, write_file_atomically,
};
use rustls::pki_types::pem::PemObject;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use topology::model::TlsServerSettings;

use super::certificates::ListenerCertificates;
use super::testing::{TEST_TIMEOUT, TlsFixture};
use super::*;

impl TlsFixture {
    fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// The value of a certificate gauge.
    fn gauge_value(&self, name: &str) -> i64 {
        let prefix = format!("{name}{{file=\"{}\"}} ", self.file("server.pem").display());
        let text = String::from_utf8(self.metrics.encode_text().unwrap()).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(&prefix));
        value
            .unwrap_or_else(|| panic!("no {prefix} in {text}"))
            .parse()
            .unwrap()
    }
}

/// Runs both ends of one handshake. Returns the text that the client received and the names that the server
/// saw.
async fn run_handshake(
    fixture: &TlsFixture,
    acceptor: &TlsSessionAcceptor,
    identity: Option<&IssuedTestCertificate>,
) -> (Result<String, String>, Result<Vec<String>, String>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();

    let server = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = acceptor.accept(stream).await.map_err(|error| error.to_string())?;
        stream.write_all(b"welcome").await.unwrap();
        stream.shutdown().await.unwrap();
        Ok(client_certificate_names(&stream))
    };

    let client = async {
        let mut stream = fixture.connect(address, identity).await?;
        let mut greeting = String::new();
        stream
            .read_to_string(&mut greeting)
            .await
            .map_err(|error| error.to_string())?;
        Ok(greeting)
    };

    tokio::join!(client, server)
}

#[tokio::test]
async fn mutual_tls_admits_only_certificates_of_the_ca() {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.mutual_tls_settings()).await;
    let required = certificates.acceptor(ClientCertPolicy::Required);
    let optional = certificates.acceptor(ClientCertPolicy::Optional);
    let trusted_cert = fixture.ca.issue(CertificateSpec {
        common_name: "web-1".into(),
        ..CertificateSpec::for_hosts(&["web-1.test"])
    });
    let untrusted_cert =
        TestCertificateAuthority::new("strange").issue(CertificateSpec::for_hosts(&["web-1.test"]));
    let expired_cert = fixture.ca.issue(CertificateSpec {
        validity_years: (2020, 2021),
        ..CertificateSpec::for_hosts(&["web-1.test"])
    });

    for acceptor in [&required, &optional] {
        let (client_result, server_result) = run_handshake(&fixture, acceptor, Some(&trusted_cert)).await;
        assert_eq!(client_result.unwrap(), "welcome");
        assert_eq!(server_result.unwrap(), ["web-1.test", "web-1"]);

        let (client_result, server_result) = run_handshake(&fixture, acceptor, Some(&untrusted_cert)).await;
        assert!(
            client_result
                .unwrap_err()
                .contains("it may have rejected our client certificate")
        );
        let ca = fixture.file("ca.pem");
        let expected = format!("the client certificate is not signed by a CA in {}", ca.display());
        assert_eq!(server_result, Err(expected));

        let (_, server_result) = run_handshake(&fixture, acceptor, Some(&expired_cert)).await;
        let error = server_result.unwrap_err();
        assert!(error.contains("the client certificate was rejected"), "{error}");
        assert!(error.contains("expired"), "{error}");
    }

    let (client_result, server_result) = run_handshake(&fixture, &required, None).await;
    let error = client_result.unwrap_err();
    assert!(error.contains("a client certificate is required"), "{error}");
    assert!(error.contains("set tls.cert and tls.key"), "{error}");
    assert!(
        server_result
            .unwrap_err()
            .starts_with("the client sent no certificate, but this port requires one")
    );

    let (client_result, server_result) = run_handshake(&fixture, &optional, None).await;
    assert_eq!(client_result.unwrap(), "welcome");
    assert_eq!(server_result, Ok(Vec::new()));
}

#[tokio::test]
async fn without_a_client_ca_no_certificate_is_requested() {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;
    let trusted_cert = fixture.ca.issue(CertificateSpec::for_hosts(&["web-1.test"]));

    let results =
        run_handshake(&fixture, &certificates.acceptor(ClientCertPolicy::Required), Some(&trusted_cert))
            .await;
    assert_eq!(results, (Ok("welcome".to_owned()), Ok(Vec::new())));
}

/// Returns the listener's error for a client that writes `first_bytes`.
async fn handshake_error_for(first_bytes: &[u8]) -> String {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;
    let acceptor = certificates
        .acceptor(ClientCertPolicy::Required)
        .with_timeout(Duration::from_millis(100));

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    client.write_all(first_bytes).await.unwrap();

    let (stream, _) = listener.accept().await.unwrap();
    timeout(TEST_TIMEOUT, acceptor.accept(stream))
        .await
        .unwrap()
        .unwrap_err()
        .to_string()
}

#[tokio::test]
async fn clients_without_tls_and_slow_clients_get_different_errors() {
    let not_tls_error =
        "the client is not using TLS, but this port requires it: enable TLS, or use a plaintext port";
    assert_eq!(handshake_error_for(b"CONNECT\n\n\0").await, not_tls_error);
    assert_eq!(handshake_error_for(b"a 1 1700000001\n").await, not_tls_error);
    assert_eq!(handshake_error_for(b"").await, "no TLS handshake within 100ms");
    assert_eq!(handshake_error_for(b"\x16\x03\x01\x02").await, "no TLS handshake within 100ms");
    assert!(
        handshake_error_for(b"\x16GET / HTTP/1.1\r\n\r\n")
            .await
            .starts_with("the TLS handshake failed: ")
    );
}

#[tokio::test]
async fn the_error_for_a_client_that_does_not_trust_us_explains_it() {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;
    let acceptor = certificates.acceptor(ClientCertPolicy::Required);
    let mut stranger = TlsFixture::new();
    stranger.dir = TempDir::new().unwrap();

    let (client_result, server_result) = run_handshake(&stranger, &acceptor, None).await;

    assert!(client_result.is_err());
    let file = fixture.file("server.pem").display().to_string();
    let error = server_result.unwrap_err();
    assert!(error.contains(&file), "{error}");
}

#[tokio::test]
async fn a_certificate_that_is_replaced_before_its_key_waits_for_the_key() {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let accept = async || {
        let (stream, _) = listener.accept().await.unwrap();
        certificates
            .acceptor(ClientCertPolicy::Required)
            .accept(stream)
            .await
            .unwrap()
    };
    let server_name = |stream: &ServerTlsStream| stream.get_ref().1.server_name().map(str::to_owned);

    let (old_client, mut old_server) = tokio::join!(fixture.connect(address, None), accept());
    let mut old_client = old_client.unwrap();
    assert_eq!(server_name(&old_server).as_deref(), Some("localhost"));
    let old_expiry = fixture.gauge_value("packetboat_certificate_expiry_seconds");
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 0);

    let renewed_cert = fixture.ca.issue(CertificateSpec {
        validity_years: (2020, 2100),
        ..CertificateSpec::for_hosts(&["localhost"])
    });
    let new_key = renewed_cert.key_pem.clone();
    write_file_atomically(fixture.dir.path(), "server.pem", &renewed_cert.cert_pem);
    certificates.reload_if_changed(&fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 1);
    assert_eq!(
        fixture.gauge_value("packetboat_certificate_expiry_seconds"),
        old_expiry,
        "the expiry of the certificate in use"
    );
    let (client, _server) = tokio::join!(fixture.connect(address, None), accept());
    client.expect("the old certificate is in use");
    certificates.reload_if_changed(&fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 1);

    write_file_atomically(fixture.dir.path(), "server.key", &new_key);
    certificates.reload_if_changed(&fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 0);
    assert!(fixture.gauge_value("packetboat_certificate_expiry_seconds") < old_expiry - 365 * 24 * 3600);
    let (client, _server) = tokio::join!(fixture.connect(address, None), accept());
    client.expect("the new certificate is in use");

    // The session that started with the old certificate still works.
    old_client.write_all(b"still here").await.unwrap();
    let mut echo = [0; 10];
    old_server.read_exact(&mut echo).await.unwrap();
    old_server.write_all(&echo).await.unwrap();
    old_server.flush().await.unwrap();
    old_client.read_exact(&mut echo).await.unwrap();
    assert_eq!(&echo, b"still here");
}

/// Replaces files, and returns whether the new set is in use afterwards.
async fn replace_and_reload(
    fixture: &TlsFixture,
    files: &TlsServerSettings,
    replace_files: impl FnOnce(&TlsFixture),
) -> bool {
    let certificates = fixture.load_certificates(files).await;
    let old_config = certificates.config(ClientCertPolicy::Required);

    replace_files(fixture);
    certificates.reload_if_changed(&fixture.metrics).await;

    let is_stale = fixture.gauge_value("packetboat_certificate_stale") == 1;
    let is_reloaded = !Arc::ptr_eq(&old_config, &certificates.config(ClientCertPolicy::Required));
    assert_ne!(is_reloaded, is_stale);
    is_reloaded
}

#[tokio::test]
async fn only_valid_certificate_files_are_loaded() {
    let renew = |fixture: &TlsFixture, leaf| {
        fixture.ca.issue(leaf).write_files(fixture.dir.path(), "server");
    };
    let fixture = TlsFixture::new();
    assert!(
        replace_and_reload(&fixture, &fixture.server_settings(), |fixture| renew(
            fixture,
            CertificateSpec::for_hosts(&["localhost"])
        ))
        .await
    );
    assert!(
        replace_and_reload(&fixture, &fixture.mutual_tls_settings(), |fixture| drop(
            fixture.ca.write_file(fixture.dir.path(), "ca")
        ))
        .await
    );

    let expired = CertificateSpec {
        validity_years: (2020, 2021),
        ..CertificateSpec::for_hosts(&["localhost"])
    };
    assert!(
        !replace_and_reload(&fixture, &fixture.server_settings(), |fixture| renew(fixture, expired)).await
    );

    let fixture = TlsFixture::new();
    let remove_key = |fixture: &TlsFixture| std::fs::remove_file(fixture.file("server.key")).unwrap();
    assert!(!replace_and_reload(&fixture, &fixture.server_settings(), remove_key).await);

    let fixture = TlsFixture::new();
    let truncate_cert = |fixture: &TlsFixture| {
        let pem = std::fs::read_to_string(fixture.file("server.pem")).unwrap();
        std::fs::write(fixture.file("server.pem"), &pem[..pem.len() / 2]).unwrap();
    };
    assert!(!replace_and_reload(&fixture, &fixture.server_settings(), truncate_cert).await);

    let fixture = TlsFixture::new();
    let mutual = fixture.mutual_tls_settings();
    assert!(
        !replace_and_reload(&fixture, &mutual, |fixture| drop(write_file_atomically(
            fixture.dir.path(),
            "ca.pem",
            "nothing"
        )))
        .await
    );
}

#[tokio::test]
async fn a_certificate_that_is_not_valid_yet_is_loaded_once_it_is() {
    let fixture = TlsFixture::new();
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;

    fixture
        .ca
        .issue(CertificateSpec {
            validity_years: (2110, 2120),
            ..CertificateSpec::for_hosts(&["localhost"])
        })
        .write_files(fixture.dir.path(), "server");
    certificates.reload_if_changed(&fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 1);

    fixture.now_ms.store(4_450_000_000_000, Ordering::Relaxed);
    certificates.reload_if_changed(&fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 0);
}

#[tokio::test]
async fn the_time_until_expiry_is_shown_and_is_negative_afterwards() {
    let fixture = TlsFixture::new();
    let der = rustls::pki_types::CertificateDer::from_pem_file(fixture.file("server.pem")).unwrap();
    let expires_at = CertificateInfo::parse(&der).unwrap().not_after_seconds;
    let certificates = fixture.load_certificates(&fixture.server_settings()).await;

    for seconds_to_expiry in [1000, 0, -5] {
        fixture
            .now_ms
            .store((expires_at - seconds_to_expiry) * 1000, Ordering::Relaxed);
        certificates.reload_if_changed(&fixture.metrics).await;
        assert_eq!(fixture.gauge_value("packetboat_certificate_expiry_seconds"), seconds_to_expiry);
    }
}

/// There is no other certificate, and the agent has other work besides its listeners.
#[tokio::test]
async fn an_expired_certificate_does_not_keep_an_agent_from_starting() {
    let fixture = TlsFixture::new();
    fixture
        .ca
        .issue(CertificateSpec {
            validity_years: (2020, 2021),
            ..CertificateSpec::for_hosts(&["localhost"])
        })
        .write_files(fixture.dir.path(), "server");

    fixture.load_certificates(&fixture.server_settings()).await;
    assert!(fixture.gauge_value("packetboat_certificate_expiry_seconds") < 0);
}

#[tokio::test]
async fn a_key_of_another_certificate_keeps_an_agent_from_starting() {
    let fixture = TlsFixture::new();
    write_file_atomically(
        fixture.dir.path(),
        "server.key",
        &fixture.ca.issue(CertificateSpec::for_hosts(&["localhost"])).key_pem,
    );

    let result = ListenerCertificates::load(&fixture.server_settings(), Clock::system()).await;

    let error = result.unwrap_err().to_string();
    let key = fixture.file("server.key");
    let cert = fixture.file("server.pem");
    let reason = "does not match the certificate in";
    assert_eq!(error, format!("the key file {} {reason} {}: replace both", key.display(), cert.display()));
}

#[tokio::test]
async fn metrics_also_show_the_certificates_of_links() {
    let fixture = TlsFixture::new();
    let identity = fixture.server_settings().identity;
    let clock = Clock::manual(Arc::clone(&fixture.now_ms));
    let mut link = watch::LinkCertificateMonitor::new(identity);

    link.refresh_metrics(&clock, &fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 0);
    let expiry = fixture.gauge_value("packetboat_certificate_expiry_seconds");
    assert!(expiry > 0);

    write_file_atomically(fixture.dir.path(), "server.key", "nothing");
    fixture.now_ms.fetch_add(7000, Ordering::Relaxed);
    link.refresh_metrics(&clock, &fixture.metrics).await;
    assert_eq!(fixture.gauge_value("packetboat_certificate_stale"), 1);
    assert_eq!(fixture.gauge_value("packetboat_certificate_expiry_seconds"), expiry - 7);
}
