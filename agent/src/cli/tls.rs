//! The options of commands that dial a node over TLS. They have the names of the keys in the topology's
//! `tls`.

use std::path::PathBuf;
use std::sync::OnceLock;

use clap::Args;
use forwarder::tls::TlsOnce;
use topology::model::{TlsClient, TlsIdentity};

/// The authorities that a command trusts, and the certificate that it shows.
#[derive(Debug, Default, Args)]
pub(super) struct TlsArguments {
    /// The authorities to trust, as a PEM file; without it, those of the system
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The client certificate, as a PEM file
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key of the certificate, as a PEM file
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    #[arg(skip)]
    shared: OnceLock<TlsOnce>,
}

impl TlsArguments {
    /// Whether an option names a file. The files have no effect without TLS.
    pub(super) fn is_used(&self) -> bool {
        self.ca.is_some() || self.cert.is_some()
    }

    pub(super) fn client(&self) -> TlsClient {
        let identity = self.cert.clone().zip(self.key.clone());
        TlsClient { ca: self.ca.clone(), identity: identity.map(|(cert, key)| TlsIdentity { cert, key }) }
    }

    /// The same files, read once for all nodes that a command asks.
    pub(super) fn shared(&self) -> &TlsOnce {
        self.shared.get_or_init(|| TlsOnce::new(self.client()))
    }
}
