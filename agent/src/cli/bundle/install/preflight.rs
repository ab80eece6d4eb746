//! Runs the checks of `topology check --node` with the new credentials, and decides which failures stop an installation.
//!
//! An outage does not: a node is built to wait for its next hop. A rejection does, because waiting cannot fix it.

use ::topology::Mesh;
use ::topology::flows::OutboundServerSettings;
use ::topology::model::{DatabaseUpstream, NodeSettingsRef};
use anyhow::{Result, bail, ensure};
use bundle::node_files::node_files;
use forwarder::Clock;
use forwarder::connect::UnreachableError;
use forwarder::http::HttpError;
use forwarder::link_error::{BrokerErrorKind, ClassifyLinkError, LinkErrorKind};
use forwarder::sink::prometheus::RemoteWriteError;
use forwarder::stomp::{StompConnectError, StompEndpointConnectError, UpstreamSessionError};
use forwarder::tls::{CertificateWithKey, TlsConnectError};

use super::contents::BundleContents;
use super::local_nodes::{LocalNodes, find_by_unit};
use super::output::report;
use super::staging::StagedCredentials;
use crate::cli::query::block_on;
use crate::cli::topology::host::{CheckKind, CheckOutcome, collect_check_outcomes};
use crate::node::SYSTEMD_CREDENTIALS_DIR;

/// Why a check has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Failure {
    /// A port or directory is unusable.
    Host,
    /// A certificate, key or passcode file is unusable.
    CredentialFile,
    /// The next hop responded, and does not accept this configuration.
    Rejected,
    /// The next hop is down, or cannot be reached.
    Unavailable,
    /// A poll target did not respond properly, which does not affect other metrics.
    Poll,
    /// graphite-web did not return carbon's counters, which does not prevent delivery.
    GraphiteWeb,
}

/// Checks the nodes that will run and prints the results. Returns the warnings.
pub(super) fn check_nodes(
    contents: &BundleContents,
    old_mesh: Option<&Mesh>,
    local: &LocalNodes<'_>,
    ignore_connection_errors: bool,
) -> Result<Vec<String>> {
    let staged = StagedCredentials::write(contents)?;
    let mesh = staged.redirect_mesh(&contents.mesh);
    let example_pid = local.example.as_ref().and_then(|unit| unit.pid.as_deref());

    let mut warnings = Vec::new();
    for node in mesh.nodes() {
        let name = node.name;
        let unit = local.unit(node);
        let is_local = local.nodes.iter().any(|local_node| local_node.name == name);
        if !(contents.node_names.contains(name) || (is_local && unit.is_active)) {
            continue;
        }

        report(format_args!("checking {name} of mesh {}", mesh.name));
        let mut outcomes = collect_check_outcomes(&mesh, node, example_pid.or(unit.pid.as_deref()))?;
        outcomes.extend(block_on(check_client_certificates(node))?);
        let failures = report_outcomes(&outcomes, &staged);

        ensure!(!failures.contains(&Failure::Host), "{name} cannot run on this host; fix the faults above");
        if failures.contains(&Failure::CredentialFile) {
            ensure!(
                lacks_systemd_credentials(&mesh, node),
                "{name} has an unusable certificate, key or passcode; fix the faults above and create the bundle again"
            );
            warnings.push(format!(
                "the systemd credentials of {name} were not tested; check `packetboat status`"
            ));
        }

        if failures.contains(&Failure::Rejected) {
            ensure!(
                ignore_connection_errors,
                "{name} reached its next hop, but failed the connection test; install the current bundle of the broker or \
                 next hop first, or add --ignore-connection-errors"
            );
            warnings.push(format!("{name} cannot deliver metrics until the faults above are fixed"));
        }

        if failures.contains(&Failure::GraphiteWeb) {
            warnings.push(format!("{name} cannot detect carbon's drops until its `graphite_web` works"));
        }

        if failures.contains(&Failure::Unavailable) {
            if !ignore_connection_errors && unit.is_active && has_working_connections(old_mesh, &unit.name)? {
                bail!(
                    "all connections of {name} work now, but one in the bundle does not; check its address and the \
                     firewall, or add --ignore-connection-errors"
                );
            }
            warnings.push(format!(
                "a connection of {name} is down and could not be tested. Metrics are queued until it is up; check \
                 `packetboat status` then"
            ));
        }
    }
    Ok(warnings)
}

/// Prints one line per check, and returns the failures.
fn report_outcomes(outcomes: &[CheckOutcome], staged: &StagedCredentials) -> Vec<Failure> {
    let mut failures = Vec::new();
    for outcome in outcomes {
        let failure = classify_outcome(outcome);
        failures.extend(failure);

        let label = match failure {
            None => "ok",
            // The check of the broker itself has the same error.
            Some(Failure::Unavailable)
                if matches!(
                    outcome.kind,
                    CheckKind::ReplyQueue | CheckKind::PrivateQueue | CheckKind::SenderVerification
                ) =>
            {
                continue;
            }
            Some(Failure::Unavailable | Failure::Poll) => "down",
            Some(_) => "FAULT",
        };
        report(staged.restore_paths(&outcome.format(label)));
    }
    failures
}

fn lacks_systemd_credentials(mesh: &Mesh, node: NodeSettingsRef<'_>) -> bool {
    node_files(mesh, node)
        .iter()
        .any(|file| file.path.starts_with(SYSTEMD_CREDENTIALS_DIR) && !file.path.exists())
}

/// Whether the node of `unit` has next hops in the installed topology, and can use all of them.
fn has_working_connections(old_mesh: Option<&Mesh>, unit: &str) -> Result<bool> {
    let Some(mesh) = old_mesh else { return Ok(false) };
    let Some(node) = find_by_unit(mesh, unit) else {
        return Ok(false);
    };

    let mut outcomes = collect_check_outcomes(mesh, node, None)?;
    outcomes.retain(|outcome| matches!(outcome.kind, CheckKind::Upstream | CheckKind::ReplyQueue));
    Ok(!outcomes.is_empty() && outcomes.iter().all(|outcome| outcome.result.is_ok()))
}

/// Returns a failure for each expired client certificate, which a next hop that is down cannot report.
async fn check_client_certificates(node: NodeSettingsRef<'_>) -> Vec<CheckOutcome> {
    let mut outcomes = Vec::new();
    for connection in node.outbound_connections() {
        let tls = match connection.server {
            OutboundServerSettings::Stomp(upstream) => upstream.tls.as_ref(),
            OutboundServerSettings::Database(DatabaseUpstream::Prometheus(upstream)) => Some(&upstream.tls),
            _ => None,
        };
        let Some(files) = tls.and_then(|tls| tls.identity.as_ref()) else {
            continue;
        };

        let error = match CertificateWithKey::load(files).await {
            Ok(identity) => identity
                .certificate()
                .validity_period_error(Clock::system().now_seconds()),
            Err(error) => Some(error.to_string()),
        };
        if let Some(error) = error {
            outcomes.push(CheckOutcome {
                kind: CheckKind::Certificate,
                subject: files.cert.display().to_string(),
                result: Err(anyhow::Error::msg(error)),
            });
        }
    }
    outcomes
}

fn classify_outcome(outcome: &CheckOutcome) -> Option<Failure> {
    let error = outcome.result.as_ref().err()?;
    Some(match outcome.kind {
        CheckKind::Spool | CheckKind::Listener => Failure::Host,
        CheckKind::Certificate | CheckKind::User => Failure::CredentialFile,
        CheckKind::PollTarget => Failure::Poll,
        CheckKind::GraphiteWeb => Failure::GraphiteWeb,
        CheckKind::Upstream
        | CheckKind::ReplyQueue
        | CheckKind::PrivateQueue
        | CheckKind::SenderVerification => classify_connection_error(error),
    })
}

fn classify_connection_error(error: &anyhow::Error) -> Failure {
    if let Some(error) = error.downcast_ref::<StompConnectError>() {
        let StompConnectError::AllEndpointsFailed { failures } = error else {
            return Failure::CredentialFile;
        };
        return match failures.as_slice() {
            [(_, StompEndpointConnectError::Tls(TlsConnectError::Timeout(_)))] => Failure::Unavailable,
            _ => classify_link_error(error.classify().kind),
        };
    }

    match error.downcast_ref::<RemoteWriteError>() {
        Some(RemoteWriteError::Passcode(_) | RemoteWriteError::Http(HttpError::TlsFile(_))) => {
            Failure::CredentialFile
        }
        Some(RemoteWriteError::Http(HttpError::Tls(TlsConnectError::Timeout(_)))) => Failure::Unavailable,
        Some(RemoteWriteError::AcceptsInvalidData) => Failure::Rejected,
        Some(error) => classify_link_error(error.classify().kind),
        None if error.is::<UnreachableError>() || error.is::<UpstreamSessionError>() => Failure::Unavailable,
        None => Failure::Rejected,
    }
}

fn classify_link_error(kind: LinkErrorKind) -> Failure {
    match kind {
        LinkErrorKind::Broker(BrokerErrorKind::DiskFull | BrokerErrorKind::NodeDown)
        | LinkErrorKind::Database(408 | 429 | 500..)
        | LinkErrorKind::Drained
        | LinkErrorKind::Proxy
        | LinkErrorKind::SpoolFull
        | LinkErrorKind::NameResolution
        | LinkErrorKind::PacketsDropped
        | LinkErrorKind::Unresponsive
        | LinkErrorKind::Unreachable
        | LinkErrorKind::ClosedWithoutResponse
        | LinkErrorKind::Other => Failure::Unavailable,
        LinkErrorKind::Broker(_)
        | LinkErrorKind::Database(_)
        | LinkErrorKind::LoginRejected
        | LinkErrorKind::Credentials
        | LinkErrorKind::WrongPath
        | LinkErrorKind::QueueNotFound
        | LinkErrorKind::WrongPort => Failure::Rejected,
    }
}
