//! A listener's certificate files and a client that trusts them, for the tests of TLS listeners.

#![allow(missing_docs, clippy::expect_used, clippy::unwrap_used, reason = "this is test code")]

use std::sync::Arc;
use std::sync::atomic::AtomicI64;
use std::time::Duration;

use forwarder::Clock;
use forwarder::tls::testing::{CertificateSpec, IssuedTestCertificate, TestCertificateAuthority};
use forwarder::tls::{TlsClientCredentials, TlsStream as ClientStream};
use metrics::NodeMetrics;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::time::timeout;
use topology::model::{TlsClientSettings, TlsIdentityFiles, TlsServerSettings};

use super::ListenerCertificates;

/// How long a step of a test may take.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A CA, and a certificate for `localhost` in files.
pub struct TlsFixture {
    pub dir: TempDir,
    pub ca: TestCertificateAuthority,
    pub metrics: Arc<NodeMetrics>,
    pub(super) now_ms: Arc<AtomicI64>,
}

#[expect(clippy::new_without_default, reason = "it writes files")]
impl TlsFixture {
    pub fn new() -> Self {
        let fixture = Self {
            dir: TempDir::new().unwrap(),
            ca: TestCertificateAuthority::new("our ca"),
            metrics: Arc::new(NodeMetrics::new().unwrap()),
            now_ms: Arc::new(AtomicI64::new(Clock::system().now_ms())),
        };
        fixture
            .ca
            .issue(CertificateSpec::for_hosts(&["localhost"]))
            .write_files(fixture.dir.path(), "server");
        fixture
    }

    /// The listeners' TLS settings in the topology.
    pub fn server_settings(&self) -> TlsServerSettings {
        let file = |name| self.dir.path().join(name);
        TlsServerSettings {
            identity: TlsIdentityFiles { cert: file("server.pem"), key: file("server.key") },
            client_ca: None,
        }
    }

    /// The same settings, with a `client_ca`: clients need a certificate from this CA.
    pub fn mutual_tls_settings(&self) -> TlsServerSettings {
        TlsServerSettings {
            client_ca: Some(self.ca.write_file(self.dir.path(), "ca")),
            ..self.server_settings()
        }
    }

    pub async fn load_certificates(&self, files: &TlsServerSettings) -> ListenerCertificates {
        let clock = Clock::manual(Arc::clone(&self.now_ms));
        let certificates = ListenerCertificates::load(files, clock).await.unwrap();
        certificates.reload_if_changed(&self.metrics).await;
        certificates
    }

    /// A client that trusts this CA.
    pub fn client_settings(&self, identity: Option<&IssuedTestCertificate>) -> TlsClientSettings {
        let identity = identity.map(|issued| issued.write_files(self.dir.path(), "client"));
        TlsClientSettings {
            ca: Some(self.ca.write_file(self.dir.path(), "ca")),
            identity,
        }
    }

    /// Connects to the listener at `address` as a client that trusts this CA.
    pub async fn connect(
        &self,
        address: std::net::SocketAddr,
        identity: Option<&IssuedTestCertificate>,
    ) -> Result<ClientStream, String> {
        let files = TlsClientCredentials::load(&self.client_settings(identity))
            .await
            .unwrap();
        let stream = TcpStream::connect(address).await.unwrap();
        let handshake = timeout(TEST_TIMEOUT, files.connect(stream, "localhost"))
            .await
            .expect("the handshake ends");
        handshake.map_err(|error| error.to_string())
    }
}
