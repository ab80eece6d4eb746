//! TLS options for commands that connect to a node. They are named after the keys under `tls` in the topology.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::Args;
use topology::Mesh;
use topology::model::{TlsClientSettings, TlsIdentityFiles};

/// The trusted CAs and the client certificate.
#[derive(Debug, Default, Args)]
pub(super) struct TlsArguments {
    /// The CA certificates to trust (PEM); defaults to the system trust store. `audit`, `status -t` and `--node` use the
    /// topology's TLS files instead
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
    /// The client certificate for mTLS (PEM)
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key for the client certificate (PEM)
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

impl TlsArguments {
    /// Whether any TLS file was given. The files have no effect without TLS.
    pub(super) fn has_files(&self) -> bool {
        self.ca.is_some() || self.cert.is_some()
    }

    /// Fails if one of the files cannot be opened.
    pub(super) fn ensure_files_readable(&self) -> Result<()> {
        for file in [&self.ca, &self.cert, &self.key] {
            let Some(file) = file else { continue };
            File::open(file).with_context(|| format!("cannot read {}", file.display()))?;
        }
        Ok(())
    }

    pub(super) fn client_config(&self) -> TlsClientSettings {
        let identity = match (&self.cert, &self.key) {
            (Some(cert), Some(key)) => Some(TlsIdentityFiles { cert: cert.clone(), key: key.clone() }),
            _ => None,
        };
        TlsClientSettings { ca: self.ca.clone(), identity }
    }

    /// Returns the TLS settings for querying a whole `mesh`. Unset options default to the settings of the first node
    /// whose files are readable on this host.
    pub(super) fn client_config_for_mesh(&self, mesh: &Mesh) -> TlsClientSettings {
        let mut client = self.client_config();
        let local_tls = mesh
            .nodes()
            .map(|node| node.client_tls())
            .find(|tls| has_readable_identity(tls));

        if client.ca.is_none() {
            client.ca = match local_tls {
                Some(tls) => readable_ca_file(tls),
                None => mesh.nodes().find_map(|node| readable_ca_file(node.client_tls())),
            };
        }

        if client.identity.is_none()
            && let Some(tls) = local_tls
        {
            client.identity = tls.identity.clone();
        }
        client
    }

    /// Adds a scheme to `address` if it has none: `https://` if any TLS file was given, otherwise `http://`.
    pub(super) fn url_with_scheme(&self, address: &str) -> String {
        if address.contains("://") {
            address.to_owned()
        } else if self.has_files() {
            format!("https://{address}")
        } else {
            format!("http://{address}")
        }
    }

    /// Like [`Self::url_with_scheme`], for a command that queries one node. Fails if the TLS options would be ignored.
    pub(super) fn single_node_url(&self, address: &str) -> Result<String> {
        let url = self.url_with_scheme(address);
        ensure!(
            !self.has_files() || url.starts_with("https://"),
            "`--ca` and `--cert` require an https:// URL, not {url}"
        );
        Ok(url)
    }
}

fn has_readable_identity(tls: &TlsClientSettings) -> bool {
    tls.identity
        .as_ref()
        .is_some_and(|identity| is_readable(&identity.cert) && is_readable(&identity.key))
}

fn readable_ca_file(tls: &TlsClientSettings) -> Option<PathBuf> {
    tls.ca.clone().filter(|file| is_readable(file))
}

fn is_readable(file: &Path) -> bool {
    File::open(file).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_or_a_ca_option_selects_https() {
        let without_ca = TlsArguments::default();
        let with_ca = TlsArguments { ca: Some("/ca".into()), ..Default::default() };

        assert_eq!(without_ca.single_node_url("eu:9613").unwrap(), "http://eu:9613");
        assert_eq!(with_ca.single_node_url("eu:9613").unwrap(), "https://eu:9613");
        assert_eq!(without_ca.single_node_url("https://eu:9613").unwrap(), "https://eu:9613");
        let error = with_ca.single_node_url("http://eu:9613").unwrap_err().to_string();
        assert!(error.contains("require an https:// URL"), "{error}");
    }
}
