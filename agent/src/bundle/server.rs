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
    /// The shell command that installs the bundle, run as root in the directory that contains it.
    pub(super) command: String,
    /// Additional notes and manual steps for the operator.
    pub(super) notes: Vec<String>,
}

impl ServerBundle {
    /// Starts a bundle with its installation script and TLS files. `archive` is the bundle's file name.
    pub(super) fn new(script: &str, tls: Option<&TlsFiles>, archive: &str) -> Self {
        let mut files = vec![BundleFile::public("install", script)];
        if let Some(tls) = tls {
            files.push(BundleFile::public("ca.pem", tls.ca.as_str()));
            files.push(BundleFile::public("cert.pem", tls.cert.as_str()));
            files.push(BundleFile::secret("key.pem", tls.key.as_str()));
        }

        // The script unpacks the archive itself, so that no unpacked secrets are left behind.
        let command = format!("tar -xOf {archive} install | sh -s {archive}");
        Self { files, command, notes: Vec::new() }
    }
}
