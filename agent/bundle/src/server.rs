//! The inputs and the result of generating a bundle for RabbitMQ or Prometheus.

use std::collections::BTreeMap;

use super::archive::BundleFile;

/// The TLS files of one host, in PEM format.
#[derive(Clone)]
pub(super) struct TlsFiles {
    /// The trusted CAs.
    pub(super) ca: String,
    /// The certificate chain, the leaf first.
    pub(super) cert: String,
    pub(super) key: String,
}

/// The credentials of one broker.
pub(super) struct BrokerSecrets {
    /// The passcode of each login that the topology uses at this broker, including the management login.
    pub(super) passcodes: BTreeMap<String, String>,
    /// `None` if neither STOMP nor the management API uses TLS.
    pub(super) tls: Option<TlsFiles>,
}

/// The bundle for a program other than Packetboat.
pub(super) struct ServerBundle {
    pub(super) files: Vec<BundleFile>,
    /// Additional notes and manual steps for the operator.
    pub(super) notes: Vec<String>,
}

impl ServerBundle {
    /// Starts a bundle with its installation script and TLS files.
    pub(super) fn new(script: &str, tls: Option<&TlsFiles>) -> Self {
        let mut files = vec![BundleFile::executable("install", script)];
        if let Some(tls) = tls {
            files.push(BundleFile::public("ca.pem", tls.ca.as_str()));
            files.push(BundleFile::public("cert.pem", tls.cert.as_str()));
            files.push(BundleFile::secret("key.pem", tls.key.as_str()));
        }
        Self { files, notes: Vec::new() }
    }
}
