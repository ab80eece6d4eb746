//! The bundle format: a plain tar file with regular files and no directories. Only this module uses the tar crate.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, Result, anyhow, ensure};
use serde::{Deserialize, Serialize};
use tar::{Archive, Builder, EntryType, Header};

/// The file that describes a node's bundle.
pub const MANIFEST_FILE: &str = "bundle.json";
/// The topology in a node's bundle.
pub const TOPOLOGY_FILE: &str = "topology.yaml";
/// The format that this release writes and reads.
pub(crate) const FORMAT: u32 = 1;

const MAX_BUNDLE_BYTES: u64 = 64 << 20;
/// The modification time of all files, 2020-01-01. It is fixed, so that equal content gives equal archives.
const MODIFIED_AT_SECONDS: u64 = 1_577_836_800;

/// The content of [`MANIFEST_FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    pub(crate) format: u32,
    pub(crate) mesh: String,
    pub(crate) kind: NodeKind,
    /// The node that the bundle is for.
    pub node: String,
    /// The path of each credential file by its name in the bundle, for tools that cannot parse a topology.
    #[serde(default)]
    pub(crate) files: BTreeMap<String, String>,
}

/// The section of the topology that declares a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum NodeKind {
    Agent,
    Consumer,
}

/// One file in a bundle. It does not implement `Debug`, which would leak secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct BundleFile {
    /// Its path in the archive.
    pub name: String,
    /// Its content, which may be a secret.
    pub content: Vec<u8>,
    pub(crate) mode: u32,
}

impl BundleFile {
    /// Creates a file that everybody may read.
    pub(crate) fn public(name: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        Self { name: name.into(), content: content.into(), mode: 0o644 }
    }

    /// Creates a script that everybody may run.
    pub(crate) fn executable(name: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        Self { mode: 0o755, ..Self::public(name, content) }
    }

    /// Creates a file that only its owner may read.
    pub(crate) fn secret(name: impl Into<String>, content: impl Into<Vec<u8>>) -> Self {
        Self { mode: 0o600, ..Self::public(name, content) }
    }
}

/// The files for one host.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Bundle {
    /// The files, in archive order.
    pub files: Vec<BundleFile>,
}

impl Bundle {
    /// Reads the bundle at `path`. Fails on links, directories, duplicates and names with a path.
    pub fn read(path: &Path) -> Result<Self> {
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(MAX_BUNDLE_BYTES + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read {}", path.display()))?;

        Self::from_tar(&bytes).map_err(|error| {
            anyhow!(
                "{} is not a valid bundle: {error}; copy it again from the output of `packetboat bundle create`",
                path.display()
            )
        })
    }

    pub(crate) fn from_tar(bytes: &[u8]) -> Result<Self> {
        // The parser's own errors quote the input, which may be a secret.
        let damaged = |_| anyhow!("it is damaged, or not a tar file");
        ensure!(bytes.len() as u64 <= MAX_BUNDLE_BYTES, "it is larger than {} MiB", MAX_BUNDLE_BYTES >> 20);

        let mut bundle = Self::default();
        for entry in Archive::new(bytes).entries().map_err(damaged)? {
            let mut entry = entry.map_err(damaged)?;
            let name = String::from_utf8_lossy(&entry.path_bytes()).into_owned();
            ensure!(entry.header().entry_type().is_file(), "{name:?} is not a regular file");
            ensure!(is_plain_file_name(&name), "{name:?} is not a plain file name");
            ensure!(bundle.get(&name).is_none(), "it contains {name:?} twice");

            let mode = entry.header().mode().map_err(damaged)?;
            let mut content = Vec::new();
            entry.read_to_end(&mut content).map_err(damaged)?;
            ensure!(content.len() as u64 == entry.size(), "it is truncated");
            bundle.files.push(BundleFile { name, content, mode });
        }

        // Two empty blocks end an archive. The parser also accepts a copy that was cut off between two files.
        ensure!(bytes.ends_with(&[0; 1024]), "it is truncated");
        Ok(bundle)
    }

    pub(crate) fn to_tar(&self) -> Result<Vec<u8>> {
        let mut builder = Builder::new(Vec::new());
        for file in &self.files {
            ensure!(is_plain_file_name(&file.name), "{:?} is not a plain file name", file.name);

            let mut header = Header::new_gnu();
            header.set_entry_type(EntryType::Regular);
            header.set_size(file.content.len() as u64);
            header.set_mode(file.mode);
            header.set_uid(0);
            header.set_gid(0);
            header.set_mtime(MODIFIED_AT_SECONDS);
            builder.append_data(&mut header, &file.name, file.content.as_slice())?;
        }
        Ok(builder.into_inner()?)
    }

    /// Returns the content of the file `name`.
    pub fn get(&self, name: &str) -> Option<&[u8]> {
        let file = self.files.iter().find(|file| file.name == name)?;
        Some(&file.content)
    }

    /// Parses the manifest. Fails if this is not a node's bundle, or if its format is unknown.
    pub fn manifest(&self) -> Result<Manifest> {
        #[derive(Deserialize)]
        struct Version {
            format: u32,
        }

        let json = self.get(MANIFEST_FILE).context(
            "this is not the bundle of an agent or consumer; install a broker or Prometheus bundle with \
             `tar -xf FILE install && ./install FILE`",
        )?;
        let invalid = || format!("{MANIFEST_FILE} is invalid");

        let Version { format } = serde_json::from_slice(json).with_context(invalid)?;
        ensure!(
            format == FORMAT,
            "the bundle has format {format}, but this release reads format {FORMAT}; upgrade Packetboat on this host"
        );
        serde_json::from_slice(json).with_context(invalid)
    }
}

/// Whether `character` is allowed in the name of a file in a bundle.
pub(super) fn is_file_name_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || matches!(character, '.' | '-' | '_')
}

fn is_plain_file_name(name: &str) -> bool {
    !name.is_empty() && !name.starts_with('.') && name.chars().all(is_file_name_character)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_archive_is_read() {
        let bundle = Bundle {
            files: vec![BundleFile::public("a.pem", "a"), BundleFile::secret("a.key", "b")],
        };
        let bytes = bundle.to_tar().unwrap();
        assert!(Bundle::from_tar(&bytes).unwrap() == bundle);

        for length in (0..=2048).step_by(128) {
            assert!(Bundle::from_tar(&bytes[..length]).is_err(), "{length}");
        }
    }

    #[test]
    fn links_paths_and_duplicates_are_rejected() {
        for (name, kind, expected) in [
            ("a", EntryType::Symlink, "not a regular file"),
            ("etc/a", EntryType::Regular, "not a plain file name"),
            ("a", EntryType::Regular, "twice"),
        ] {
            let mut builder = Builder::new(Vec::new());
            for _ in 0..2 {
                let mut header = Header::new_gnu();
                header.set_entry_type(kind);
                header.set_size(0);
                header.set_mode(0o600);
                builder.append_data(&mut header, name, std::io::empty()).unwrap();
            }

            let error = Bundle::from_tar(&builder.into_inner().unwrap()).err().unwrap();
            assert!(error.to_string().contains(expected), "{error}");
        }
    }
}
