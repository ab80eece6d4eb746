//! Assembles the bundles of agents and consumers.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use topology::model::{AgentOrConsumer, Mesh, NodeSettingsRef};

use super::archive::{Bundle, BundleFile, FORMAT, MANIFEST_FILE, Manifest, NodeKind};
use super::certificates::{CA_CERT_FILE, Certificates, contains_ca_key};
use super::needs::{Source, machine};
use super::node_files::{NodeFile, Server, node_files};
use super::output::{OutputDir, SECRETS_DIR};
use super::passcodes::{Passcodes, hash_file, passcode_file};
use super::report::Report;

/// The inputs that all node bundles share.
pub(super) struct NodeBundler<'a> {
    pub(super) mesh: &'a Mesh,
    pub(super) dir: &'a OutputDir,
    pub(super) certificates: &'a Certificates<'a>,
    pub(super) passcodes: &'a Passcodes<'a>,
    /// The content of each machine's paths, from the bundles so far.
    pub(super) contents: BTreeMap<(Option<String>, &'a Path), Vec<u8>>,
}

/// Where the operator puts a `file` of `node` that cannot be generated: in the node's own directory, or else in the one
/// for all nodes.
pub(super) fn supplied_file(node: &str, file: &NodeFile<'_>, dir: &OutputDir) -> String {
    let own_file = format!("{SECRETS_DIR}/supplied/{node}/{}", file.name);
    let shared_file = format!("{SECRETS_DIR}/supplied/{}", file.name);
    if !dir.contains(&own_file) && dir.contains(&shared_file) {
        shared_file
    } else {
        own_file
    }
}

impl<'a> NodeBundler<'a> {
    /// Returns the bundle of `node` without the topology, of which only one copy is kept in memory.
    pub(super) fn bundle(&mut self, node: NodeSettingsRef<'a>, report: &mut Report) -> Result<Bundle> {
        let mut manifest = Manifest {
            format: FORMAT,
            mesh: self.mesh.name.clone(),
            kind: match node.definition {
                AgentOrConsumer::Agent(agent) if !agent.is_consumer => NodeKind::Agent,
                _ => NodeKind::Consumer,
            },
            node: node.name.to_owned(),
            files: BTreeMap::new(),
        };

        let mut files = Vec::new();
        for file in node_files(self.mesh, node) {
            let Some(content) = self.content(node.name, &file, report)? else {
                continue;
            };

            let first_content = self
                .contents
                .entry((machine(node), file.path))
                .or_insert_with(|| content.clone());
            ensure!(
                *first_content == content,
                "`{}` and another node on its host need different content in {}; give each its own path in the topology",
                node.name,
                file.path.display()
            );

            manifest
                .files
                .insert(file.name.clone(), file.path.display().to_string());
            if file.is_secret() {
                files.push(BundleFile::secret(file.name, content));
            } else {
                files.push(BundleFile::public(file.name, content));
            }
        }

        files.insert(0, BundleFile::public(MANIFEST_FILE, serde_json::to_string_pretty(&manifest)? + "\n"));
        Ok(Bundle { files })
    }

    /// Returns the content of `file`, or `None` if the operator has to provide it on the host.
    fn content(&self, node: &str, file: &NodeFile<'a>, report: &mut Report) -> Result<Option<Vec<u8>>> {
        let path = file.path.display();
        let source = Source::of(node, file)?;

        if file.is_managed_by_host() {
            let remedy = match source {
                Source::Passcode(account) => {
                    format!("provide {} there", self.dir.display(&passcode_file(account, self.dir)))
                }
                Source::PasscodeHash(account) => {
                    format!("provide {} there", self.dir.display(&hash_file(account)))
                }
                _ => "provide it on the host".to_owned(),
            };
            report.warn(format!(
                "{node}.tar lacks {path}, because other programs manage that directory; {remedy}, or use a path in \
                 /etc/packetboat"
            ));
            return Ok(None);
        }

        let tls = self.certificates.by_holder.get(node);
        let text = match source {
            Source::Authorities => Some(self.certificates.authorities.clone()),
            Source::Certificate => tls.map(|tls| tls.cert.clone()),
            Source::Key => tls.map(|tls| tls.key.clone()),
            Source::CertificateAndKey => tls.map(|tls| format!("{}{}", tls.cert, tls.key)),
            Source::Passcode(account) => self.passcodes.plain.get(&account).map(|line| format!("{line}\n")),
            Source::PasscodeHash(account) => {
                self.passcodes.hashes.get(&account).map(|line| format!("{line}\n"))
            }
            Source::Supplied(server) => {
                let name = supplied_file(node, file, self.dir);
                let supplied = self.dir.display(&name);
                let Some(content) = self.dir.read(&name)? else {
                    report.warn(format!(
                        "{node}.tar lacks {path}, because credentials for {server} cannot be generated; save the \
                         file as {supplied}, or one directory higher for all nodes, and run this command again, or provide it on the host"
                    ));
                    return Ok(None);
                };

                ensure!(!content.is_empty(), "{supplied} is empty; fill it in or delete it");
                ensure!(
                    !contains_ca_key(self.dir, &content),
                    "{supplied} contains the CA key; remove the key from it"
                );
                return Ok(Some(content));
            }
        };

        self.warn_about_third_parties(file, &source, report);
        let text = text.with_context(|| format!("no credential was generated for {path} of `{node}`"))?;
        Ok(Some(text.into_bytes()))
    }

    /// Warns if a generated file is also used for a server that gets no bundle.
    fn warn_about_third_parties(&self, file: &NodeFile<'_>, source: &Source<'_>, report: &mut Report) {
        let server = file.uses.iter().find_map(|usage| match usage.server {
            Server::ThirdParty(server) => Some(server),
            Server::InMesh(_) => None,
        });
        let Some(server) = server else { return };

        let ca = self.dir.display(CA_CERT_FILE);
        let requirement = match *source {
            Source::Authorities => format!("have a certificate from a CA in {ca}"),
            Source::Certificate | Source::CertificateAndKey => format!("trust {ca}"),
            Source::Passcode(account) => {
                format!("accept {}", self.dir.display(&passcode_file(account, self.dir)))
            }
            Source::Key | Source::PasscodeHash(_) | Source::Supplied(_) => return,
        };
        report.warn(format!(
            "{} is also used for {server}, which must therefore {requirement}; otherwise use a separate path for it",
            file.path.display()
        ));
    }
}
