//! TLS options for commands that connect to a node. They are named after the keys under `tls` in the topology.

use std::fs::File;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use clap::Args;
use topology::Mesh;
use topology::model::{TlsClient, TlsIdentity};

/// The trusted CAs and the client certificate.
#[derive(Debug, Default, Args)]
pub(super) struct TlsArguments {
    /// The CA certificates to trust (PEM); defaults to the system trust store, or to the topology's for `status -t` and `audit`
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
    pub(super) fn is_used(&self) -> bool {
        self.ca.is_some() || self.cert.is_some()
    }

    /// Fails if one of the files cannot be opened.
    pub(super) fn check_files(&self) -> Result<()> {
        let mut files = [&self.ca, &self.cert, &self.key].into_iter().flatten();
        files.try_for_each(|file| {
            File::open(file).map(drop).with_context(|| format!("cannot read {}", file.display()))
        })
    }

    pub(super) fn client(&self) -> TlsClient {
        let identity = self.cert.clone().zip(self.key.clone());
        TlsClient { ca: self.ca.clone(), identity: identity.map(|(cert, key)| TlsIdentity { cert, key }) }
    }

    /// Returns the TLS settings for querying a whole `mesh`. Unset options default to the settings of the first node
    /// whose files are readable on this host.
    pub(super) fn client_in(&self, mesh: &Mesh) -> TlsClient {
        let is_readable = |file: &PathBuf| File::open(file).is_ok();
        let has_identity = |tls: &&TlsClient| {
            tls.identity.as_ref().is_some_and(|it| is_readable(&it.cert) && is_readable(&it.key))
        };
        let of_nodes = || mesh.nodes().map(|node| node.client_tls());
        let (given, local) = (self.client(), of_nodes().find(has_identity));
        let mut authorities =
            local.into_iter().chain(of_nodes().filter(|_| local.is_none())).filter_map(|tls| tls.ca.clone());
        TlsClient {
            ca: given.ca.or_else(|| authorities.find(is_readable)),
            identity: given.identity.or_else(|| local?.identity.clone()),
        }
    }

    /// Adds a scheme to `typed` if it has none: `https://` if any TLS file was given, otherwise `http://`.
    pub(super) fn with_scheme(&self, typed: &str) -> String {
        match (typed.contains("://"), self.is_used()) {
            (true, _) => typed.to_owned(),
            (false, true) => format!("https://{typed}"),
            (false, false) => format!("http://{typed}"),
        }
    }

    /// Like [`Self::with_scheme`], for a command that queries one node. Fails if the TLS options would be ignored.
    pub(super) fn only_url(&self, typed: &str) -> Result<String> {
        let url = self.with_scheme(typed);
        ensure!(
            !self.is_used() || url.starts_with("https://"),
            "`--ca` and `--cert` require an https:// URL, not {url}"
        );
        Ok(url)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_scheme_or_a_ca_option_selects_https() {
        let (none, ca) =
            (TlsArguments::default(), TlsArguments { ca: Some("/ca".into()), ..Default::default() });
        assert_eq!(none.only_url("eu:9613").unwrap(), "http://eu:9613");
        assert_eq!(ca.only_url("eu:9613").unwrap(), "https://eu:9613");
        assert_eq!(none.only_url("https://eu:9613").unwrap(), "https://eu:9613");
        let error = ca.only_url("http://eu:9613").unwrap_err().to_string();
        assert!(error.contains("require an https:// URL"), "{error}");
    }
}
