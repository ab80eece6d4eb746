//! Builds the rustls server configuration from the listeners' TLS files.

use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use forwarder::tls::{CertificateWithKey, PemFileError, TrustStore, crypto_provider};
use rustls::ServerConfig;
use rustls::pki_types::UnixTime;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::time_provider::TimeProvider;
use topology::model::TlsServerSettings;

use super::ClientCertPolicy;

/// A matching certificate, key and chain, together with the client CA.
#[derive(Debug, Clone)]
pub(super) struct ListenerTlsConfig {
    pub(super) identity: CertificateWithKey,
    client_cert_required: Arc<ServerConfig>,
    client_cert_optional: Arc<ServerConfig>,
}

/// Why the files cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ListenerTlsConfigError {
    /// A file is unreadable or invalid.
    #[error(transparent)]
    File(#[from] PemFileError),
    /// Each file is valid, but rustls rejects the configuration.
    #[error("cannot set up TLS with {file}: {message}")]
    Config {
        /// The certificate's file.
        file: String,
        /// The rustls error message.
        message: String,
    },
}

impl ListenerTlsConfig {
    /// Reads `files`.
    pub(super) async fn read(
        files: &TlsServerSettings,
        clock: &Clock,
    ) -> Result<Self, ListenerTlsConfigError> {
        let identity = CertificateWithKey::load(&files.identity).await?;
        let client_cas = match &files.client_ca {
            Some(file) => Some(TrustStore::from_file(file).await?),
            None => None,
        };

        let required =
            build_server_config(&identity, client_cas.as_ref(), ClientCertPolicy::Required, clock)?;
        let optional =
            build_server_config(&identity, client_cas.as_ref(), ClientCertPolicy::Optional, clock)?;
        Ok(Self {
            identity,
            client_cert_required: required,
            client_cert_optional: optional,
        })
    }

    /// The rustls configuration for a listener.
    pub(super) fn config(&self, policy: ClientCertPolicy) -> Arc<ServerConfig> {
        Arc::clone(match policy {
            ClientCertPolicy::Required => &self.client_cert_required,
            ClientCertPolicy::Optional => &self.client_cert_optional,
        })
    }
}

fn build_server_config(
    identity: &CertificateWithKey,
    client_cas: Option<&TrustStore>,
    policy: ClientCertPolicy,
    clock: &Clock,
) -> Result<Arc<ServerConfig>, ListenerTlsConfigError> {
    let config_error = |error: &dyn std::fmt::Display| ListenerTlsConfigError::Config {
        file: identity.cert_path().display().to_string(),
        message: error.to_string(),
    };

    let time_provider = Arc::new(TlsTimeProvider(clock.clone()));
    let builder = ServerConfig::builder_with_details(crypto_provider(), time_provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| config_error(&error))?;

    let builder = match client_cas {
        None => builder.with_no_client_auth(),
        Some(authorities) => {
            let mut verifier_builder =
                WebPkiClientVerifier::builder_with_provider(authorities.roots(), crypto_provider());
            if policy == ClientCertPolicy::Optional {
                verifier_builder = verifier_builder.allow_unauthenticated();
            }
            let verifier = verifier_builder.build().map_err(|error| config_error(&error))?;
            builder.with_client_cert_verifier(verifier)
        }
    };
    let mut config = builder.with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified_key())));

    // Disable session resumption, which would use memory and skip client certificate verification. Also, a client that
    // closes without reading its session ticket would reset the connection.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// The agent's clock, for rustls.
#[derive(Debug)]
struct TlsTimeProvider(Clock);

impl TimeProvider for TlsTimeProvider {
    fn current_time(&self) -> Option<UnixTime> {
        let now = u64::try_from(self.0.now_seconds()).ok()?;
        Some(UnixTime::since_unix_epoch(Duration::from_secs(now)))
    }
}
