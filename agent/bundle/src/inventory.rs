//! Accounts for every file in the output directory.
//!
//! The credentials of a removed node are moved away, so that a later node with the same name gets new ones. Any other
//! file that nothing uses is reported, because it is probably the operator's own credential under the wrong name.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use topology::text::decode_lossy;
use topology::{Mesh, Topology};

use super::archive::{Bundle, TOPOLOGY_FILE};
use super::certificates::{CA_CERT_FILE, CA_KEY_FILE, cert_file, certificate_name, key_file};
use super::needs::{Needs, Source};
use super::node::supplied_file;
use super::node_files::node_files;
use super::output::{OutputDir, SECRETS_DIR};
use super::passcodes::{DEPLOYMENT_ID_FILE, hash_file, passcode_file_spellings};
use super::report::Report;

const REMOVED_DIR: &str = "removed";

/// The files that the topologies of earlier runs have used.
pub(super) struct Inventory {
    previous_files: BTreeSet<String>,
}

impl Inventory {
    /// Reads the existing bundles, one at a time. Fails if continuing would mix up or replace the credentials of a
    /// deployment.
    pub(super) fn read(mesh: &Mesh, dir: &OutputDir) -> Result<Self> {
        let mut previous_files = BTreeSet::new();
        let mut seen_topologies = BTreeSet::new();
        for archive in dir.archives()? {
            // A damaged bundle is simply written again.
            let Ok(bundle) = Bundle::read(&dir.path(&archive)) else {
                continue;
            };
            check_same_deployment(&bundle, &archive, mesh, dir)?;

            let text = decode_lossy(bundle.get(TOPOLOGY_FILE).unwrap_or_default());
            if seen_topologies.insert(topology::fingerprint(&text))
                && let Ok(old_mesh) = Topology::parse(&text)
                && let Ok(old_needs) = Needs::of(&old_mesh, &mut Report::default())
            {
                previous_files.extend(files_of_mesh(&old_mesh, &old_needs, dir));
            }
        }
        Ok(Self { previous_files })
    }

    /// Moves the files that `mesh` no longer uses to a new directory, and warns about files that no topology has used.
    pub(super) fn remove_unused_files(
        &self,
        mesh: &Mesh,
        needs: &Needs<'_>,
        dir: &OutputDir,
        now_seconds: i64,
        report: &mut Report,
    ) -> Result<()> {
        let used_files = files_of_mesh(mesh, needs, dir);

        let mut number = now_seconds;
        while dir.contains(&format!("{REMOVED_DIR}/{number}")) {
            number += 1;
        }
        let removed_dir = format!("{REMOVED_DIR}/{number}");

        // The archives move last, because they are the record of what an interrupted run still has to move.
        let mut unused_files: Vec<_> = self.previous_files.difference(&used_files).collect();
        unused_files.sort_by_key(|file| !file.starts_with(SECRETS_DIR));
        for file in unused_files {
            if dir.contains(file) {
                dir.rename(file, &format!("{removed_dir}/{file}"))?;
                report.removed_files.push(file.clone());
            }
        }
        report.removed_dir = dir.path(&removed_dir);

        for file in dir.secret_files()? {
            let is_ca = needs.needs_ca && [CA_CERT_FILE, CA_KEY_FILE].contains(&file.as_str());
            if !is_ca && file != DEPLOYMENT_ID_FILE && !used_files.contains(&file) {
                report.warn(format!(
                    "{} is not used; delete it, or rename it as `packetboat bundle create --help` describes and run \
                     this command again",
                    dir.display(&file)
                ));
            }
        }
        Ok(())
    }
}

fn check_same_deployment(bundle: &Bundle, archive: &str, mesh: &Mesh, dir: &OutputDir) -> Result<()> {
    let Ok(manifest) = bundle.manifest() else { return Ok(()) };

    ensure!(
        manifest.mesh == mesh.name,
        "{} belongs to the mesh `{}`, not `{}`; choose another directory with -o, or delete the old tar files if you \
         have renamed the mesh",
        dir.display(archive),
        manifest.mesh,
        mesh.name
    );
    ensure!(
        manifest.files.is_empty() || dir.has_secrets(),
        "{} is missing or empty, although {archive} was created from it; restore it, or delete the old tar files to \
         replace all credentials",
        dir.display(SECRETS_DIR)
    );
    Ok(())
}

/// The archives and credentials of the nodes and brokers of `mesh`.
fn files_of_mesh(mesh: &Mesh, needs: &Needs<'_>, dir: &OutputDir) -> BTreeSet<String> {
    let mut files = BTreeSet::new();
    for broker in mesh.brokers.iter().filter(|broker| !broker.stomp.is_external) {
        files.insert(format!("{}.tar", broker.name));
    }
    for node in mesh.nodes() {
        files.insert(format!("{}.tar", node.name));
        for file in node_files(mesh, node) {
            if !file.is_managed_by_host() && matches!(Source::of(node.name, &file), Ok(Source::Supplied(_))) {
                files.insert(supplied_file(node.name, &file, dir));
            }
        }
    }

    for name in needs
        .certificates
        .iter()
        .filter_map(|needs| certificate_name(needs, dir))
    {
        files.extend([cert_file(name), key_file(name)]);
    }
    for &account in needs.passcodes.iter().flatten() {
        files.extend(passcode_file_spellings(account));
        files.insert(hash_file(account));
    }
    files
}
