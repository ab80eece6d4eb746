//! Turns a topology into one bundle per node and broker, and one for Prometheus.
//!
//! Secrets are stored before any bundle contains them, and no bundle is written until all have been assembled.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Result, ensure};
use topology::flows::OutboundServerSettings;
use topology::model::{Broker, DatabaseUpstream, Mesh, PasscodeHashSetting};

use super::archive::Bundle;
use super::certificates::{CertificateStore, Certificates};
use super::needs::{Needs, SCRAPER};
use super::node::NodeBundler;
use super::output::{OutputDir, SECRETS_DIR};
use super::passcodes::{Passcodes, passcode_file};
use super::report::{Change, Report, WrittenBundle};
use super::server::{BrokerSecrets, ServerBundle};
use super::{prometheus, rabbitmq};

/// The inputs of a run.
pub(crate) struct CreateRequest<'a> {
    pub(crate) mesh: &'a Mesh,
    /// The text that `mesh` was parsed from.
    pub(crate) topology_text: &'a str,
    pub(crate) output: &'a Path,
    /// Whether to reissue all generated certificates.
    pub(crate) renew: bool,
    pub(crate) now_seconds: i64,
}

/// A bundle that has not been written yet.
struct PendingBundle {
    archive: String,
    hosts: String,
    command: String,
    bundle: Bundle,
}

/// Creates or updates all bundles, and records the outcome in `report`.
pub(crate) async fn create(request: CreateRequest<'_>, report: &mut Report) -> Result<()> {
    let CreateRequest { mesh, topology_text, output, renew, now_seconds } = request;
    let needs = Needs::of(mesh, report)?;
    warn_about_inline_secrets(mesh, report);

    let dir = &OutputDir::open(output)?;
    let mut previous = read_previous_bundles(mesh, dir)?;

    let passcodes = &Passcodes::provide(mesh, &needs.passcodes, dir, report)?;
    let certificates = &CertificateStore { dir, report, now_seconds, renew }
        .provide(mesh, &needs)
        .await?;
    note_client_passcodes(mesh, passcodes, dir, report);

    let mut pending = Vec::new();
    for broker in &mesh.brokers {
        pending.push(broker_bundle(mesh, broker, passcodes, certificates, report)?);
    }
    let mut bundler = NodeBundler {
        mesh,
        topology_text,
        dir,
        certificates,
        passcodes,
        contents: BTreeMap::new(),
    };
    for node in mesh.nodes() {
        let archive = format!("{}.tar", node.name);
        pending.push(PendingBundle {
            hosts: node
                .host
                .map_or_else(|| format!("the host of {}", node.name), str::to_owned),
            command: format!("packetboat bundle install {archive}"),
            bundle: bundler.bundle(node, report)?,
            archive,
        });
    }
    pending.push(prometheus_bundle(mesh, certificates, &pending, report)?);

    for PendingBundle { archive, hosts, command, bundle } in pending {
        let change = compare(previous.remove(&archive), &bundle);
        if change != Change::Unchanged || !dir.is_private_file(&archive) {
            dir.write(&archive, &bundle.to_tar()?)?;
        }
        report.bundles.push(WrittenBundle { archive, hosts, command, change });
    }

    for archive in previous.keys() {
        report.warn(format!(
            "{} belongs to no node or broker in the topology; delete it and its files in {}. Any certificate in it \
             stays valid until it expires",
            dir.display(archive),
            dir.display(SECRETS_DIR)
        ));
    }
    Ok(())
}

/// Reads the bundles of earlier runs. Fails if continuing would mix up or replace the credentials of a deployment.
fn read_previous_bundles(mesh: &Mesh, dir: &OutputDir) -> Result<BTreeMap<String, Bundle>> {
    let mut bundles = BTreeMap::new();
    for archive in dir.archives()? {
        // A damaged bundle is simply written again.
        let Ok(bundle) = Bundle::read(&dir.path(&archive)) else {
            continue;
        };

        if let Ok(manifest) = bundle.manifest() {
            ensure!(
                manifest.mesh == mesh.name,
                "{} belongs to the mesh `{}`, not `{}`; choose another directory with -o, or delete the old tar \
                 files if you have renamed the mesh",
                dir.display(&archive),
                manifest.mesh,
                mesh.name
            );
            ensure!(
                manifest.files.is_empty() || dir.has_secrets(),
                "{} is missing or empty, although {archive} was created from it; restore it, or delete the old tar \
                 files to replace all credentials",
                dir.display(SECRETS_DIR)
            );
        }
        bundles.insert(archive, bundle);
    }
    Ok(bundles)
}

fn broker_bundle(
    mesh: &Mesh,
    broker: &Broker,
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

    let archive = format!("{}.tar", broker.name);
    let ServerBundle { files, command, notes } = rabbitmq::bundle(mesh, broker, &secrets, &archive)?;
    report.notes.extend(notes);

    let mut hosts: Vec<_> = broker
        .stomp
        .endpoints
        .iter()
        .map(|endpoint| endpoint.host.as_str())
        .collect();
    hosts.dedup();
    Ok(PendingBundle {
        archive,
        hosts: hosts.join(", "),
        command,
        bundle: Bundle { files },
    })
}

fn prometheus_bundle(
    mesh: &Mesh,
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

    let ServerBundle { files, command, notes } =
        prometheus::bundle(mesh, certificates.by_holder.get(SCRAPER), &archive)?;
    report.notes.extend(notes);
    Ok(PendingBundle {
        archive,
        hosts: "the Prometheus host".to_owned(),
        command,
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
                dir.display(&passcode_file(account))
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
