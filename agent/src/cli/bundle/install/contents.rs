//! Reads the bundles for one host, and derives the destination of each file from their topology.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Component, Path, PathBuf};

use ::topology::text::decode;
use ::topology::{Mesh, Topology};
use anyhow::{Context, Result, anyhow, ensure};
use bundle::archive::{Bundle, MANIFEST_FILE, TOPOLOGY_FILE};
use bundle::node_files::node_files;

use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE};

/// The only directory that a bundle writes to.
pub(super) const CONFIG_DIR: &str = "/etc/packetboat";

/// The combined contents of the bundles.
pub(super) struct BundleContents {
    pub(super) topology: String,
    pub(super) fingerprint: String,
    pub(super) mesh: Mesh,
    pub(super) node_names: BTreeSet<String>,
    /// The certificates, keys and passcodes, by destination.
    pub(super) credentials: BTreeMap<PathBuf, Credential>,
}

/// A certificate, key or passcode.
pub(super) struct Credential {
    pub(super) content: Vec<u8>,
    pub(super) is_secret: bool,
}

impl BundleContents {
    pub(super) fn read(paths: &[PathBuf]) -> Result<Self, CliError> {
        let mut combined = None;
        for path in paths {
            let bundle = Bundle::read(path)?;
            let file_name = || path.display().to_string();
            let manifest = bundle.manifest().with_context(file_name)?;

            let mut contents = match combined {
                Some(contents) => contents,
                None => Self::from_topology(&bundle, path)?,
            };
            contents.add_node(&bundle, &manifest.node).with_context(file_name)?;
            combined = Some(contents);
        }
        Ok(combined.context("specify a bundle")?)
    }

    fn from_topology(bundle: &Bundle, path: &Path) -> Result<Self, CliError> {
        let path = path.display();
        let Some(Ok(topology)) = bundle.get(TOPOLOGY_FILE).map(decode) else {
            return Err(
                anyhow!("{path}: {TOPOLOGY_FILE} is missing or not UTF-8; create the bundle again").into()
            );
        };
        let mesh = Topology::parse(&topology).map_err(|errors| {
            CliError::InvalidTopology(format!(
                "{path}: {TOPOLOGY_FILE} is invalid in this release:\n{errors}"
            ))
        })?;

        Ok(Self {
            fingerprint: ::topology::fingerprint(&topology),
            topology: topology.into_owned(),
            mesh,
            node_names: BTreeSet::new(),
            credentials: BTreeMap::new(),
        })
    }

    fn add_node(&mut self, bundle: &Bundle, name: &str) -> Result<()> {
        ensure!(
            bundle.get(TOPOLOGY_FILE).map(decode) == Some(Ok(self.topology.as_str().into())),
            "its topology differs from the first bundle's; use bundles from one run of `packetboat bundle create`"
        );
        let node = self.mesh.nodes().find(|node| node.name == name);
        let node =
            node.with_context(|| format!("its topology has no node {name:?}; create the bundle again"))?;

        let files = node_files(&self.mesh, node);
        for entry in &bundle.files {
            if entry.name == MANIFEST_FILE || entry.name == TOPOLOGY_FILE {
                continue;
            }
            let file = files.iter().find(|file| file.name == entry.name);
            let file =
                file.with_context(|| format!("{name} does not use {}; create the bundle again", entry.name))?;
            let destination = file.path.display();

            if !is_allowed_destination(file.path) {
                ensure!(
                    fs::read(file.path).is_ok_and(|content| content == entry.content),
                    "a bundle cannot write to {destination}; choose a file in {CONFIG_DIR} in the topology, or extract {} \
                     to that path yourself",
                    entry.name
                );
                continue;
            }

            let credential = self
                .credentials
                .entry(file.path.to_owned())
                .or_insert_with(|| Credential { content: entry.content.clone(), is_secret: false });
            ensure!(
                credential.content == entry.content,
                "another bundle has a different {destination}; give each node on this host its own path in the topology"
            );
            credential.is_secret |= file.is_secret();
        }

        self.node_names.insert(name.to_owned());
        Ok(())
    }
}

fn is_allowed_destination(path: &Path) -> bool {
    path.parent().is_some_and(|dir| dir.starts_with(CONFIG_DIR))
        && !path.starts_with(DEFAULT_TOPOLOGY_FILE)
        && path.components().all(|component| component != Component::ParentDir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_stay_in_the_configuration_directory() {
        for path in ["/etc/packetboat/node.key", "/etc/packetboat/us/node.key"] {
            assert!(is_allowed_destination(Path::new(path)), "{path}");
        }
        for path in [
            "/etc/packetboat",
            "/etc/packetboat2/a",
            "/etc/packetboat/../a",
            "/etc/packetboat/./topology.yaml",
        ] {
            assert!(!is_allowed_destination(Path::new(path)), "{path}");
        }
    }
}
