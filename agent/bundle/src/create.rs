//! Turns a topology into one bundle per node and broker, and one for Prometheus.
//!
//! Secrets are stored before any bundle contains them, and no bundle is written until all have been assembled. The
//! topology grows with the number of nodes, so it is added to only one bundle at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::Result;
use topology::flows::OutboundServerSettings;
use topology::model::{Broker, DatabaseUpstream, Mesh, PasscodeHashSetting};

use super::archive::{Bundle, BundleFile, TOPOLOGY_FILE};
use super::certificates::{CertificateStore, Certificates};
use super::inventory::Inventory;
use super::needs::{Needs, SCRAPER, machine};
use super::node::NodeBundler;
use super::output::OutputDir;
use super::passcodes::{Passcodes, passcode_file, provide_deployment_id};
use super::report::{BundleKind, Change, Report, WrittenBundle};
use super::server::{BrokerSecrets, ServerBundle};
use super::{prometheus, rabbitmq, rollout};

/// The inputs of a run.
pub struct CreateRequest<'a> {
    /// The validated topology.
    pub mesh: &'a Mesh,
    /// The text that `mesh` was parsed from.
    pub topology_text: &'a str,
    /// The file that `mesh` was read from.
    pub topology_file: &'a Path,
    /// The directory for the bundles and the secrets.
    pub output: &'a Path,
    /// Whether to reissue all generated certificates.
    pub renew: bool,
    /// The current Unix time, from which certificates are valid.
    pub now_seconds: i64,
}

/// The file in a broker's or Prometheus's bundle that lets its script refuse to replace a later bundle.
const CREATED_FILE: &str = "created";

/// A bundle that has not been written yet.
struct PendingBundle {
    archive: String,
    kind: BundleKind,
    hosts: Vec<String>,
    /// Without the topology and [`CREATED_FILE`].
    bundle: Bundle,
}

/// Creates or updates all bundles, and records the outcome in `report`.
pub async fn create(request: CreateRequest<'_>, report: &mut Report) -> Result<()> {
    let CreateRequest { mesh, output, renew, now_seconds, .. } = request;
    let needs = Needs::of(mesh, report)?;
    report
        .warnings
        .extend(mesh.warnings().iter().map(ToString::to_string));
    warn_about_inline_secrets(mesh, report);

    let dir = &OutputDir::open(output)?;
    let inventory = Inventory::read(mesh, dir)?;

    let deployment_id = provide_deployment_id(dir)?;
    let passcodes = &Passcodes::provide(mesh, &needs.passcodes, dir, report)?;
    let certificates = &CertificateStore { dir, report, now_seconds, renew }
        .provide(mesh, &needs)
        .await?;
    note_client_passcodes(mesh, passcodes, dir, report);

    let mut pending = Vec::new();
    for broker in &mesh.brokers {
        if broker.stomp.is_external {
            report.broker_requests.push(rabbitmq::request_for_owner(mesh, broker));
        } else {
            pending.push(broker_bundle(mesh, broker, &deployment_id, passcodes, certificates, report)?);
        }
    }
    let bundler = NodeBundler {
        mesh,
        dir,
        certificates,
        passcodes,
        contents: BTreeMap::new(),
    };
    pending.extend(node_bundles(bundler, report)?);
    pending.push(prometheus_bundle(mesh, &deployment_id, certificates, &pending, report)?);

    inventory.remove_unused_files(mesh, &needs, dir, now_seconds, report)?;
    for bundle in pending {
        report.bundles.push(write_bundle(bundle, &request, dir)?);
    }
    rollout::write_script(dir, request.mesh, request.topology_file, report)
}

/// Completes a bundle, and writes it unless its file is up to date.
fn write_bundle(
    pending: PendingBundle,
    request: &CreateRequest<'_>,
    dir: &OutputDir,
) -> Result<WrittenBundle> {
    let PendingBundle { archive, kind, hosts, mut bundle } = pending;
    let previous = Bundle::read(&dir.path(&archive)).ok();

    if let BundleKind::Node { .. } = kind {
        bundle
            .files
            .insert(1, BundleFile::public(TOPOLOGY_FILE, request.topology_text));
    } else {
        let created_at = creation_time(previous.as_ref(), &bundle, request.now_seconds);
        bundle
            .files
            .push(BundleFile::public(CREATED_FILE, format!("{created_at}\n")));
    }

    let change = compare(previous, &bundle);
    let content = bundle.to_tar()?;
    if change != Change::Unchanged || !dir.is_private_file(&archive) {
        dir.write(&archive, &content)?;
    }
    Ok(WrittenBundle { archive, kind, hosts, change })
}

/// The time at which the content of `bundle` last changed. It increases with each change, even if the clock does not.
fn creation_time(previous: Option<&Bundle>, bundle: &Bundle, now_seconds: i64) -> i64 {
    let Some(previous) = previous else { return now_seconds };
    let text = String::from_utf8_lossy(previous.get(CREATED_FILE).unwrap_or_default());
    let Ok(previous_time) = text.trim().parse::<i64>() else {
        return now_seconds;
    };

    let previous_files = previous.files.iter().filter(|file| file.name != CREATED_FILE);
    if previous_files.eq(&bundle.files) {
        previous_time
    } else {
        now_seconds.max(previous_time.saturating_add(1))
    }
}

fn broker_bundle(
    mesh: &Mesh,
    broker: &Broker,
    deployment_id: &str,
    passcodes: &Passcodes<'_>,
    certificates: &Certificates<'_>,
    report: &mut Report,
) -> Result<PendingBundle> {
    let mut secrets = BrokerSecrets {
        passcodes: BTreeMap::new(),
        tls: certificates.by_holder.get(broker.name.as_str()).cloned(),
    };
    for (account, passcode) in &passcodes.plain {
        if account.server == broker.name {
            secrets.passcodes.insert(account.login.to_owned(), passcode.clone());
        }
    }

    let ServerBundle { files, notes } = rabbitmq::bundle(mesh, broker, &secrets, deployment_id)?;
    report.notes.extend(notes);

    let mut hosts: Vec<_> = broker
        .stomp
        .endpoints
        .iter()
        .map(|endpoint| endpoint.host.clone())
        .collect();
    hosts.dedup();
    Ok(PendingBundle {
        archive: format!("{}.tar", broker.name),
        kind: BundleKind::Broker,
        hosts,
        bundle: Bundle { files },
    })
}

/// Assembles the bundles of all nodes, in the order of installation.
fn node_bundles(mut bundler: NodeBundler<'_>, report: &mut Report) -> Result<Vec<PendingBundle>> {
    let mesh = bundler.mesh;
    let nodes: BTreeMap<_, _> = mesh.nodes().map(|node| (node.name, node)).collect();

    let mut bundles = Vec::new();
    for (stage, names) in rollout::node_stages(mesh).into_iter().enumerate() {
        for name in names {
            bundles.push(PendingBundle {
                archive: format!("{name}.tar"),
                kind: BundleKind::Node { stage },
                hosts: Vec::from_iter(machine(nodes[name])),
                bundle: bundler.bundle(nodes[name], report)?,
            });
        }
    }
    Ok(bundles)
}

fn prometheus_bundle(
    mesh: &Mesh,
    deployment_id: &str,
    certificates: &Certificates<'_>,
    others: &[PendingBundle],
    report: &mut Report,
) -> Result<PendingBundle> {
    let mut archive = "prometheus.tar".to_owned();
    if others
        .iter()
        .any(|other| other.archive.eq_ignore_ascii_case(&archive))
    {
        archive = format!("{SCRAPER}.tar");
    }

    let ServerBundle { files, notes } =
        prometheus::bundle(mesh, deployment_id, certificates.by_holder.get(SCRAPER))?;
    report.notes.extend(notes);
    Ok(PendingBundle {
        archive,
        kind: BundleKind::Prometheus,
        hosts: Vec::new(),
        bundle: Bundle { files },
    })
}

fn compare(old: Option<Bundle>, new: &Bundle) -> Change {
    let Some(old) = old else { return Change::New };

    let mut names = BTreeSet::new();
    for file in old.files.iter().chain(&new.files) {
        if !old.files.contains(file) || !new.files.contains(file) {
            names.insert(file.name.clone());
        }
    }

    if names.is_empty() {
        Change::Unchanged
    } else {
        Change::Files(names.into_iter().collect())
    }
}

/// Says where the passcodes of producers are, because producers get no bundle.
fn note_client_passcodes(mesh: &Mesh, passcodes: &Passcodes<'_>, dir: &OutputDir, report: &mut Report) {
    for &account in passcodes.hashes.keys() {
        if account.user(mesh).is_some_and(|user| user.node.is_none()) {
            report.notes.push(format!(
                "clients that log in to `{}` as `{}` need the passcode in {}",
                account.server,
                account.login,
                dir.display(&passcode_file(account, dir))
            ));
        }
    }
}

/// Warns about sensitive values in the topology. Nodes compare their topologies, so all must get the same text.
fn warn_about_inline_secrets(mesh: &Mesh, report: &mut Report) {
    if mesh.nodes().count() < 2 {
        return;
    }

    for agent in &mesh.agents {
        if agent
            .users
            .iter()
            .any(|user| matches!(user.passcode, Some(PasscodeHashSetting::Text(_))))
        {
            report.warn(format!(
                "agents.{}.users has a `passcode_hash`, which every node gets with the topology; use \
                 `passcode_hash_file` to keep it on its own host",
                agent.name
            ));
        }
    }

    for node in mesh.nodes() {
        for connection in node.outbound_connections() {
            if let OutboundServerSettings::Database(DatabaseUpstream::Prometheus(database)) =
                connection.server
                && !database.headers.is_empty()
            {
                report.warn(format!(
                    "every node gets the `headers` of `{}` with the topology; if they contain a token, use \
                     `passcode_file` instead",
                    node.name
                ));
            }
        }
    }
}
