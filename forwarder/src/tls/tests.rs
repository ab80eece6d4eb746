//! Tests over real sockets, with an upstream that uses rustls directly.

use std::path::Path;

use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use topology::model::{Endpoint, StompUpstream, TlsIdentityFiles};

use super::testing::{
    CertificateSpec, IssuedTestCertificate, TestCertificateAuthority, write_file_atomically,
};
use super::*;
use crate::connect::TcpOrTlsStream;
use crate::stomp::{self, ReceiptOrMessageFrame, StompClientSettings};

const CONNECTED: &[u8] = b"CONNECTED\nversion:1.2\n\n\0\n";

/// The settings of an upstream, besides its certificate.
#[derive(Default)]
struct MockTlsUpstream<'a> {
    /// The upstream requires a client certificate of this CA.
    client_ca: Option<&'a TestCertificateAuthority>,
    only_tls12: bool,
}

impl MockTlsUpstream<'_> {
    fn config(&self, certificate: &IssuedTestCertificate) -> Arc<ServerConfig> {
        let chain: Vec<_> = certificate.chain.iter().map(|der| der.clone().into()).collect();
        let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap();

        let versions: &[_] = if self.only_tls12 {
            &[&rustls::version::TLS12]
        } else {
            rustls::ALL_VERSIONS
        };
        let builder = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(versions)
            .unwrap();
        let builder = match self.client_ca {
            None => builder.with_no_client_auth(),
            Some(authority) => {
                let mut roots = rustls::RootCertStore::empty();
                roots
                    .add(CertificateDer::from_pem_slice(authority.pem().as_bytes()).unwrap())
                    .unwrap();
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
                builder.with_client_cert_verifier(verifier.build().unwrap())
            }
        };
        Arc::new(builder.with_single_cert(chain, key).unwrap())
    }

    /// Responds to one CONNECT over TLS. Ignores errors, because the test checks them on the client side.
    async fn serve_one(&self, listener: TcpListener, certificate: &IssuedTestCertificate) {
        let acceptor = TlsAcceptor::from(self.config(certificate));
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = match acceptor.accept(stream).into_fallible().await {
            Ok(stream) => stream,
            Err((_, mut stream)) => {
                // A close with unread bytes is a reset, which may overtake the alert.
                drop(stream.read_to_end(&mut Vec::new()).await);
                return;
            }
        };

        let mut connect = Vec::new();
        while !connect.ends_with(b"\0") {
            if stream.read_buf(&mut connect).await.unwrap_or(0) == 0 {
                return;
            }
        }

        stream.write_all(CONNECTED).await.unwrap();
        stream.flush().await.unwrap();
        stream.read_to_end(&mut connect).await.unwrap_or_default();
    }
}

fn upstream_config(port: u16, host: &str, tls: TlsClientSettings) -> StompUpstream {
    StompUpstream {
        endpoints: vec![Endpoint { host: host.to_owned(), port }],
        vhost: "/".to_owned(),
        login: None,
        passcode_file: None,
        send_headers: Vec::new(),
        subscribe_headers: Vec::new(),
        tls: Some(tls),
        prefer_first: false,
        is_agent: false,
        is_external: false,
        proxy: None,
    }
}

/// Connects to an upstream that has `certificate`, and returns the client's error if there is one.
async fn try_connect(
    server: MockTlsUpstream<'_>,
    certificate: &IssuedTestCertificate,
    tls: TlsClientSettings,
) -> Result<(), String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let upstream = upstream_config(port, "localhost", tls);
    let settings = StompClientSettings::default();

    let (result, ()) = tokio::join!(
        async {
            let result = stomp::connect(&upstream, None, &settings).await;
            result.map(drop).map_err(|error| error.to_string())
        },
        server.serve_one(listener, certificate)
    );
    result.map_err(|error| error.replace(&format!("localhost:{port}: "), ""))
}

/// The settings of a client that trusts `ca` and has no certificate of its own.
fn client_trusting(ca: &TestCertificateAuthority, dir: &Path) -> TlsClientSettings {
    TlsClientSettings { ca: Some(ca.write_file(dir, "ca")), identity: None }
}

/// Checks the client's verification result for a server certificate signed by a trusted CA.
async fn assert_verification(leaf: CertificateSpec, expected: Result<(), &str>) {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let certificate = ca.issue(leaf);

    assert_eq!(
        try_connect(MockTlsUpstream::default(), &certificate, client_trusting(&ca, dir.path())).await,
        expected.map_err(str::to_owned)
    );
}

#[tokio::test]
async fn the_name_of_a_certificate_is_checked() {
    assert_verification(CertificateSpec::for_hosts(&["localhost"]), Ok(())).await;
    assert_verification(CertificateSpec::for_hosts(&["mq1.test", "localhost"]), Ok(())).await;
    assert_verification(
        CertificateSpec::for_hosts(&["mq1.test", "10.0.0.1"]),
        Err("its certificate is for mq1.test, 10.0.0.1, not for localhost: \
             use one of these names, or add this one to the certificate"),
    )
    .await;

    // A common name alone does not count.
    assert_verification(
        CertificateSpec { common_name: "localhost".into(), ..CertificateSpec::for_hosts(&[]) },
        Err("its certificate (CN=localhost) has no subjectAltName, and the common name is ignored: reissue it \
         with openssl's -addext subjectAltName=DNS:localhost"),
    )
    .await;
}

#[tokio::test]
async fn the_time_of_a_certificate_is_checked() {
    assert_verification(
        CertificateSpec {
            validity_years: (2020, 2021),
            ..CertificateSpec::for_hosts(&["localhost"])
        },
        Err("its certificate (CN=leaf) has expired: it was valid until 2021-01-01T00:00:00Z"),
    )
    .await;

    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let certificate = ca.issue(CertificateSpec {
        validity_years: (2110, 2120),
        ..CertificateSpec::for_hosts(&["localhost"])
    });
    let error = try_connect(MockTlsUpstream::default(), &certificate, client_trusting(&ca, dir.path()))
        .await
        .unwrap_err();
    assert!(error.contains("is not valid yet: it becomes valid at 2110-01-01T00:00:00Z"), "{error}");
}

#[tokio::test]
async fn a_certificate_of_another_ca_is_rejected() {
    let dir = TempDir::new().unwrap();
    let our_ca = TestCertificateAuthority::new("our ca");
    let their_ca = TestCertificateAuthority::new("their ca");
    let same_name_ca = TestCertificateAuthority::new("our ca");
    let file = dir.path().join("ca.pem").display().to_string();

    for (certificate, expected) in [
        (
            their_ca.issue(CertificateSpec::for_hosts(&["localhost"])),
            format!(
                "its certificate (CN=leaf) is not signed by a CA in {file}, but by CN=their ca: add that CA's \
                 certificate to the file, or have the peer send its intermediate certificates"
            ),
        ),
        (
            same_name_ca.issue(CertificateSpec::for_hosts(&["localhost"])),
            format!(
                "its certificate (CN=leaf) claims to be signed by CN=our ca, but not with the key of a CA in {file}: \
                 add that CA's certificate to the file"
            ),
        ),
        (
            CertificateSpec::for_hosts(&["localhost"]).issue_self_signed(),
            format!(
                "its certificate (CN=leaf) is self-signed, not signed by a CA in {file}: add that CA's certificate \
                 to the file"
            ),
        ),
    ] {
        let result =
            try_connect(MockTlsUpstream::default(), &certificate, client_trusting(&our_ca, dir.path())).await;
        assert_eq!(result, Err(expected));
    }
}

#[tokio::test]
async fn a_chain_is_followed_to_a_ca_of_the_file() {
    let dir = TempDir::new().unwrap();
    let root = TestCertificateAuthority::new("root");
    let intermediate = root.issue_intermediate("middle");
    let mut certificate = intermediate.issue(CertificateSpec::for_hosts(&["localhost"]));

    let result =
        try_connect(MockTlsUpstream::default(), &certificate, client_trusting(&root, dir.path())).await;
    assert!(result.unwrap_err().contains("but by CN=middle"));

    let intermediate_der = CertificateDer::from_pem_slice(intermediate.pem().as_bytes()).unwrap();
    certificate.chain.push(intermediate_der.to_vec());
    assert_eq!(
        try_connect(MockTlsUpstream::default(), &certificate, client_trusting(&root, dir.path())).await,
        Ok(())
    );
}

#[tokio::test]
async fn a_certificate_that_is_itself_trusted_needs_only_its_name_and_dates() {
    let dir = TempDir::new().unwrap();
    let connect = async |certificate: &IssuedTestCertificate, trusted: &IssuedTestCertificate| {
        let ca = Some(write_file_atomically(dir.path(), "ca.pem", &trusted.cert_pem));
        try_connect(MockTlsUpstream::default(), certificate, TlsClientSettings { ca, identity: None }).await
    };

    for is_ca in [false, true] {
        let spec = CertificateSpec { is_ca, ..CertificateSpec::for_hosts(&["localhost"]) };
        let certificate = spec.issue_self_signed();
        assert_eq!(connect(&certificate, &certificate).await, Ok(()));

        let error = connect(&spec.issue_self_signed(), &certificate).await.unwrap_err();
        assert!(error.contains("add that CA's certificate"), "{error}");

        for (spec, expected) in [
            (
                CertificateSpec { names: vec!["other".to_owned()], ..spec.clone() },
                "is for other, not for localhost",
            ),
            (CertificateSpec { validity_years: (2020, 2021), ..spec.clone() }, "has expired"),
            (CertificateSpec { validity_years: (2119, 2120), ..spec.clone() }, "is not valid yet"),
        ] {
            let certificate = spec.issue_self_signed();
            let error = connect(&certificate, &certificate).await.unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}

/// No public CA has signed the test's certificate, wherever the test runs.
#[tokio::test]
async fn without_a_file_the_systems_cas_count() {
    let certificate =
        TestCertificateAuthority::new("our ca").issue(CertificateSpec::for_hosts(&["localhost"]));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let upstream = upstream_config(port, "localhost", TlsClientSettings { ca: None, identity: None });
    let server = MockTlsUpstream::default();
    let settings = StompClientSettings::default();

    let error = tokio::select! {
        biased;
        result = stomp::connect(&upstream, None, &settings) => result.err().unwrap().to_string(),
        () = server.serve_one(listener, &certificate) => panic!("the client waits for the result of the handshake"),
    };

    let untrusted = "is not signed by a CA that this system trusts, but by CN=our ca: set `ca` (`--ca` on the \
     command line) to a file with that CA's certificate";
    let no_system_ca = "contains no CA: install the ca-certificates package, or set `ca` to a CA file";
    assert!(error.contains(untrusted) || error.contains(no_system_ca), "{error}");
}

#[tokio::test]
async fn a_client_certificate_is_sent_only_on_request() {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let certificate = ca.issue(CertificateSpec::for_hosts(&["localhost"]));
    let trusted_client = ca.issue(CertificateSpec::for_hosts(&["us-east.test"]));
    let untrusted_client =
        TestCertificateAuthority::new("strange ca").issue(CertificateSpec::for_hosts(&["us-east.test"]));

    for only_tls12 in [false, true] {
        let mutual_tls_server = || MockTlsUpstream { client_ca: Some(&ca), only_tls12 };
        let client_with = |certificate: &IssuedTestCertificate| TlsClientSettings {
            identity: Some(certificate.write_files(dir.path(), "client")),
            ..client_trusting(&ca, dir.path())
        };
        assert_eq!(
            try_connect(mutual_tls_server(), &certificate, client_with(&trusted_client)).await,
            Ok(())
        );

        let error = try_connect(mutual_tls_server(), &certificate, client_trusting(&ca, dir.path()))
            .await
            .unwrap_err();
        let remedy = "it requested a client certificate, but the link has none: set tls.cert and tls.key";
        assert!(error.contains(remedy), "{only_tls12}: {error}");

        let error = try_connect(mutual_tls_server(), &certificate, client_with(&untrusted_client))
            .await
            .unwrap_err();
        let file = dir.path().join("client.pem");
        let remedy = format!("it may have rejected our client certificate {} (CN=leaf)", file.display());
        assert!(error.contains(&remedy), "{only_tls12}: {error}");
        assert!(error.contains("it does not trust the CA of our certificate"), "{only_tls12}: {error}");

        let server = MockTlsUpstream { client_ca: None, only_tls12 };
        assert_eq!(
            try_connect(server, &certificate, client_with(&trusted_client)).await,
            Ok(()),
            "an upstream that does not ask for a certificate"
        );
    }
}

/// Returns the client's error about a peer that does not speak TLS.
async fn error_for_plaintext_peer(
    peer: impl AsyncFnOnce(TcpStream),
    settings: StompClientSettings,
) -> String {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let upstream = upstream_config(port, "localhost", client_trusting(&ca, dir.path()));

    let (result, ()) = tokio::join!(stomp::connect(&upstream, None, &settings), async {
        peer(listener.accept().await.unwrap().0).await;
    });
    result
        .err()
        .unwrap()
        .to_string()
        .replace(&format!("localhost:{port}: "), "")
}

#[tokio::test]
async fn a_peer_without_tls_is_recognized() {
    let error = error_for_plaintext_peer(
        async |mut stream: TcpStream| {
            stream.read_u8().await.unwrap();
            stream.write_all(b"ERROR\nmessage:not STOMP\n\n\0\n").await.unwrap();
            drop(stream.read_to_end(&mut Vec::new()).await);
        },
        StompClientSettings::default(),
    );
    assert_eq!(error.await, "the peer does not speak TLS: use its TLS port, or a scheme without TLS");

    let error = error_for_plaintext_peer(
        async |mut stream: TcpStream| {
            stream.read_buf(&mut Vec::with_capacity(10_000)).await.unwrap();
        },
        StompClientSettings::default(),
    );
    assert_eq!(
        error.await,
        "the peer closed the connection during the TLS handshake (is this the TLS port?)"
    );

    let limit = Duration::from_millis(50);
    let error = error_for_plaintext_peer(
        async |mut stream: TcpStream| drop(stream.read_to_end(&mut Vec::new()).await),
        StompClientSettings { handshake_timeout: limit, ..StompClientSettings::default() },
    );
    assert_eq!(error.await, "the TLS handshake timed out after 50ms");
}

#[tokio::test]
async fn frames_go_both_ways_over_tls() {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let certificate = ca.issue(CertificateSpec::for_hosts(&["localhost"]));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let acceptor = TlsAcceptor::from(MockTlsUpstream::default().config(&certificate));
    let body = bytes::Bytes::from(vec![b'x'; 3_000_000]);

    let server = async {
        let (stream, _) = listener.accept().await.unwrap();
        let mut stream = acceptor.accept(stream).await.unwrap();
        stream.write_all(CONNECTED).await.unwrap();
        stream.flush().await.unwrap();

        let mut input = Vec::new();
        while input.len() < body.len() || !input.ends_with(b"\0") {
            assert_ne!(stream.read_buf(&mut input).await.unwrap(), 0);
        }

        stream.write_all(b"RECEIPT\nreceipt-id:1\n\n\0\n").await.unwrap();
        stream.flush().await.unwrap();
        drop(stream.read_to_end(&mut input).await);
    };

    let client = async {
        let upstream = upstream_config(port, "localhost", client_trusting(&ca, dir.path()));
        let mut connection = stomp::connect(&upstream, None, &StompClientSettings::default())
            .await
            .unwrap();
        connection.queue_send_frame("/queue/a", [("receipt", "1")].into_iter(), &body);
        assert!(
            matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(receipt)) if receipt.id == "1")
        );
    };

    tokio::join!(server, client);
}

#[tokio::test]
async fn errors_for_unusable_files_name_the_file_and_the_remedy() {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let one = ca.issue(CertificateSpec::for_hosts(&["a.test"]));
    let other = ca.issue(CertificateSpec::for_hosts(&["b.test"]));
    let chain = format!("{}{}", ca.pem(), one.cert_pem);
    let truncated_pem = &one.cert_pem[..one.cert_pem.len() - 40];

    for (cert, key, expected) in [
        (
            "",
            one.key_pem.as_str(),
            "the certificate file CERT contains no PEM certificate: expected the line",
        ),
        (&one.key_pem, &one.key_pem, "the certificate file CERT contains no PEM certificate"),
        (truncated_pem, &one.key_pem, "the certificate file CERT is truncated: a -----BEGIN has no -----END"),
        ("-----BEGIN CERTIFICATE-----\n*\n-----END CERTIFICATE-----\n", &one.key_pem, "CERT is not PEM"),
        ("-----BEGIN CERTIFICATE\nsecret\n", &one.key_pem, "CERT contains a malformed -----BEGIN line"),
        (
            "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n",
            &one.key_pem,
            "CERT contains an invalid certificate at position 1",
        ),
        (&one.cert_pem, &one.cert_pem, "the key file KEY contains no PEM private key"),
        (
            &one.cert_pem,
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "KEY is encrypted",
        ),
        (
            &one.cert_pem,
            "-----BEGIN PRIVATE KEY-----\nAAAA\n-----END PRIVATE KEY-----\n",
            "KEY contains an unsupported key: use RSA of at least 2048 bits, ECDSA (P-256, P-384, P-521) or Ed25519",
        ),
        (&one.cert_pem, &other.key_pem, "KEY does not match the certificate in CERT: replace both"),
        (&chain, &one.key_pem, "KEY belongs to certificate number 2 in CERT: put that one first"),
    ] {
        let files = TlsIdentityFiles {
            cert: write_file_atomically(dir.path(), "cert.pem", cert),
            key: write_file_atomically(dir.path(), "cert.key", key),
        };

        let error = CertificateWithKey::load(&files).await.unwrap_err().to_string();
        let error = error.replace(&files.cert.display().to_string(), "CERT");
        let error = error.replace(&files.key.display().to_string(), "KEY");
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("secret"), "{error}");
    }
}

#[tokio::test]
async fn a_missing_file_and_an_endless_device_are_errors() {
    let client = |ca: &str| TlsClientSettings { ca: Some(ca.into()), identity: None };
    let error = TlsClientCredentials::load(&client("/nonexistent/ca.pem"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("the CA file /nonexistent/ca.pem cannot be read: "), "{error}");

    let error = TlsClientCredentials::load(&client("/dev/zero"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("the CA file /dev/zero is larger than 1 MiB"), "{error}");

    let error = TlsClientCredentials::load(&client("/"))
        .await
        .unwrap_err()
        .to_string();
    assert!(error.starts_with("the CA file / cannot be read: "), "{error}");

    let upstream = upstream_config(1, "localhost", client("/nonexistent/ca.pem"));
    let error = stomp::connect(&upstream, None, &StompClientSettings::default())
        .await
        .err()
        .unwrap();
    assert!(matches!(error, stomp::StompConnectError::TlsFiles(_)), "no connection was opened");
}

#[tokio::test]
async fn no_secret_is_shown() {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let certificate = ca.issue(CertificateSpec::for_hosts(&["a.test"]));
    let identity = Some(certificate.write_files(dir.path(), "client"));
    let files =
        TlsClientCredentials::load(&TlsClientSettings { identity, ..client_trusting(&ca, dir.path()) })
            .await
            .unwrap();

    let debug_text = format!("{files:?}");
    let key = PrivateKeyDer::from_pem_slice(certificate.key_pem.as_bytes()).unwrap();
    let key_prefix = format!("{:?}", &key.secret_der()[..8]);
    assert!(!debug_text.contains(key_prefix.trim_matches(['[', ']'])), "{debug_text}");
}

#[tokio::test]
async fn an_invalid_host_name_is_an_error() {
    let dir = TempDir::new().unwrap();
    let ca = TestCertificateAuthority::new("our ca");
    let files = TlsClientCredentials::load(&client_trusting(&ca, dir.path()))
        .await
        .unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();

    let error = files.connect(stream, "not a host").await.unwrap_err();
    assert_eq!(error, TlsConnectError::InvalidHost("not a host".to_owned()));
}

#[test]
fn a_plain_transport_is_no_larger_than_its_stream() {
    assert!(size_of::<TcpOrTlsStream>() <= size_of::<TcpStream>() + 8);
}
