//! Admits a request to any HTTP input: checks the login, the limits and the queue, and rechecks after a reload.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use access::clients::{ClientLimiter, ConnectionPermit};
use access::users::{AuthenticatedUser, AuthenticationError, LoginAttempt, Permissions, UserDirectory};
use axum::http::{HeaderMap, header};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use line::{InputKind, LineSenderIdentity};
use percent_encoding::percent_decode_str;
use pipeline::ingest::Intake;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use topology::model::OtlpSettings;
use topology::text::EscapedBytes;

use super::HttpInputError;

/// Everything that a request needs from the node. A reload or a drain replaces it.
#[derive(Clone)]
pub struct HttpInputBackend {
    /// Authenticates the requests.
    pub users: UserDirectory,
    /// The default queue is first.
    pub queues: Arc<[String]>,
    /// Receives the metrics.
    pub intake: Intake,
    /// Whether the agent is being drained.
    pub is_draining: bool,
    /// How OTLP data is translated to series.
    pub otlp: OtlpSettings,
}

/// The client that sends a request.
#[derive(Debug, Clone)]
pub struct HttpClientIdentity {
    /// The client's address, to which its limits apply.
    pub address: IpAddr,
    /// The names in its verified certificate. Empty if it presented none.
    pub certificate_names: Arc<[String]>,
}

/// A request that was admitted.
pub(crate) struct AdmittedHttpRequest {
    backend_updates: watch::Receiver<HttpInputBackend>,
    pub(crate) intake: Intake,
    client: HttpClientIdentity,
    user: AuthenticatedUser,
    path: String,
    pub(crate) queue: String,
    pub(crate) sender: LineSenderIdentity,
    pub(crate) permit: ConnectionPermit,
    /// The client exceeded its rate limit, so further lines are delayed until this time.
    pub(super) throttled_until: Option<Instant>,
}

impl AdmittedHttpRequest {
    /// Authenticates the sender, and checks that the spool is accepting metrics for the queue.
    pub(crate) async fn admit(
        backend_updates: &watch::Receiver<HttpInputBackend>,
        clients: &ClientLimiter,
        client: HttpClientIdentity,
        input: InputKind,
        path: &str,
        headers: &HeaderMap,
    ) -> Result<Self, HttpInputError> {
        if headers.contains_key(header::ORIGIN) {
            return Err(HttpInputError::BrowserRequest);
        }

        let mut permit = clients
            .admit_connection(client.address, input)
            .map_err(HttpInputError::TooManyRequests)?;
        let mut backend_updates = backend_updates.clone();
        let backend = backend_updates.borrow_and_update().clone();

        let (login, passcode) = parse_basic_auth(headers).unzip();
        let attempt = LoginAttempt {
            login: login.as_deref(),
            passcode: passcode.as_deref(),
            certificate_names: &client.certificate_names,
            peer: client.address,
        };
        let admission = match backend.users.authenticate(attempt).await {
            Ok(admission) => admission,
            Err(error) => {
                if error != AuthenticationError::MissingCredentials {
                    clients.record_rejected_login();
                    backend
                        .intake
                        .client_errors()
                        .on_session_error(client.address, &error.to_string());
                }
                return Err(error.into());
            }
        };

        let queue = backend.admit_to_queue(path, &admission.permissions)?;
        let full_queues = backend.intake.full_queues();
        if full_queues.is_queue_full(&queue) {
            return Err(HttpInputError::SpoolFull(full_queues.cause()));
        }

        Ok(Self {
            sender: LineSenderIdentity {
                input,
                peer: client.address.to_canonical().to_string().into(),
            },
            // Charging no lines reveals a delay inherited from earlier connections.
            throttled_until: permit.charge_rate_limit(0, Instant::now()),
            backend_updates,
            intake: backend.intake,
            client,
            user: admission,
            path: path.to_owned(),
            queue,
            permit,
        })
    }

    pub(crate) fn permissions(&self) -> &Permissions {
        &self.user.permissions
    }

    /// Counts metrics against the client's rate limit.
    pub(crate) fn charge_rate_limit(&mut self, metrics: u64) {
        self.throttled_until = self.permit.charge_rate_limit(metrics, Instant::now());
    }

    /// Waits for free space in the spool, then rechecks the user and queue if there has been a reload or a drain.
    pub(crate) async fn wait_for_capacity_and_reauthorize(
        &mut self,
        max_wait: Duration,
    ) -> Result<(), HttpInputError> {
        let has_capacity = timeout(max_wait, self.intake.wait_for_capacity(&self.queue))
            .await
            .is_ok();

        if self.backend_updates.has_changed().unwrap_or_default() {
            let backend = self.backend_updates.borrow_and_update().clone();
            self.user = backend
                .users
                .reauthenticate(&self.user, &self.client.certificate_names)
                .await?;
            self.queue = backend.admit_to_queue(&self.path, &self.user.permissions)?;
        }

        if has_capacity {
            Ok(())
        } else {
            Err(HttpInputError::SpoolFull(self.intake.full_queues().cause()))
        }
    }
}

impl HttpInputBackend {
    /// Resolves `path` to a queue. Fails if the agent is draining or `permissions` do not allow the queue.
    fn admit_to_queue(&self, path: &str, permissions: &Permissions) -> Result<String, HttpInputError> {
        if self.is_draining {
            return Err(HttpInputError::Draining);
        }

        let name: Vec<u8> = percent_decode_str(path).collect();
        let Some(queue) = self.find_queue(path, &name) else {
            let valid_paths: Vec<_> = self
                .queues
                .iter()
                .map(|queue| format!("/{}", queue.strip_prefix('/').unwrap_or(queue)))
                .collect();
            return Err(HttpInputError::UnknownQueue(
                EscapedBytes(&name).to_string(),
                valid_paths.join(", "),
            ));
        };

        if !permissions.may_send(queue) {
            let login = permissions.login().unwrap_or_default().to_owned();
            return Err(HttpInputError::NotAllowed(login, queue.clone()));
        }
        Ok(queue.clone())
    }

    /// Finds the queue that `path` names, either as written or percent-decoded.
    fn find_queue(&self, path: &str, decoded_path: &[u8]) -> Option<&String> {
        if path == "/" {
            return self.queues.first();
        }

        // A path always starts with a slash, but a queue name need not.
        let without_slash = decoded_path.get(1..).unwrap_or_default();
        let candidates = [path.as_bytes(), decoded_path, without_slash];
        candidates
            .into_iter()
            .find_map(|name| self.queues.iter().find(|queue| queue.as_bytes() == name))
    }
}

/// Returns the Basic authentication login and passcode.
fn parse_basic_auth(headers: &HeaderMap) -> Option<(Vec<u8>, Vec<u8>)> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }

    let pair = BASE64_STANDARD.decode(token.trim()).ok()?;
    let colon = pair.iter().position(|&byte| byte == b':')?;
    Some((pair[..colon].to_vec(), pair[colon + 1..].to_vec()))
}
