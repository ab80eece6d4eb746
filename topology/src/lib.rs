//! The topology file of a mesh, as a checked model.
//!
//! One YAML file describes a whole mesh. Each agent and each consumer reads the same file and picks its own
//! part. The text passes through these modules:
//!
//! ```text
//! text --yaml--> tree with lines --check--> model::Mesh        or every Fault at once
//! ```
//!
//! - `yaml` reads the text into a tree that keeps duplicate keys and lines. It finds the values that YAML does not
//!   read as written. Only this module names `serde_yaml`.
//! - `check` turns the tree into the model and adds each [`Fault`] to one list. It does not stop at the first
//!   fault, so an operator sees all of them in one run.
//! - [`model`] is the part that the other crates work with. Its names are resolved and its limits are sane,
//!   so no other code checks them again.
//! - [`route`], [`plan`], [`flows`], [`targets`] and [`graph`] answer questions about a mesh: where a metric goes, what a
//!   change does, who must reach whom, what Prometheus scrapes, and what the mesh looks like.
//! - [`first`] writes the topology of a new user. [`convert`] writes one from the configuration of a Graphite relay.
//! - [`text`] knows how people save text. The other crates use it for their files and inputs, too.
//!
//! The crate is pure: it opens no sockets, does not use tokio, and reads no file but the topology. It does
//! not know whether a directory exists, a host resolves or a port is free.
//!
//! # Assumptions of the checks
//!
//! - Nodes with the same `host` share a machine. Nodes without `host`, or with `localhost`, count as one
//!   machine too: their ports and spool directories must differ.
//! - A broker does not move messages from one queue to another. An agent forwards everything that it
//!   receives.
//! - Paths (`spool.dir`, `passcode_file`, `tls.cert`) are absolute. A service runs in `/` and an operator's
//!   shell does not, and a path must mean the same file to both. The checks do not open these files.
//! - YAML is read as version 1.2. `NO` and `on` are texts; only `true` and `false` are flags. A number must
//!   be in its shortest form or in quotes, because `1.10` would become `1.1`. Anchors, aliases and the merge
//!   key `<<` work. Top-level keys that begin with `x-` are ignored, so that anchors have a home.
//!
//! # Example
//!
//! ```
//! use topology::Topology;
//!
//! let mesh = Topology::parse(
//!     "mesh: acme
//! brokers: { eu: { urls: [stomp://mq.example.net] } }
//! agents: { edge: { forward: { to: eu } } }",
//! )?;
//! assert_eq!(mesh.agent("edge")?.forward[0].name, "eu");
//!
//! let faults = Topology::parse("mesh: acme\nagents: { edge: { forward: { to: eu-hb } } }").unwrap_err();
//! assert_eq!(
//!     faults.to_string(),
//!     "line 2: agents.edge.forward.to: no broker or agent is called `eu-hb`; \
//!      declare it under `brokers` or `agents`"
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#[cfg(test)]
#[path = "../../tests/cases.rs"]
mod cases;
mod check;
mod competing;
pub mod convert;
mod fault;
pub mod first;
pub mod flows;
pub mod graph;
mod groups;
mod invisible;
pub mod model;
mod names;
pub mod plan;
pub mod redact;
mod remote_write_paths;
pub mod route;
pub mod schema;
pub mod targets;
pub mod text;
mod warnings;
mod yaml;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use md5::{Digest as _, Md5};

pub use fault::{Fault, Faults};
pub use model::{Mesh, NoSuchNode};

/// Maximum size of a topology file, in bytes. An agent with TLS and a user at its hub takes about 500 bytes.
pub const FILE_SIZE_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// Reads a YAML file into a [`Mesh`].
#[derive(Debug)]
pub struct Topology;

impl Topology {
    /// Reads and checks the file at `path`.
    ///
    /// # Errors
    ///
    /// Returns every fault of the file, each with its key path, how to fix it and, if known, its line. A file
    /// that cannot be read, is larger than [`FILE_SIZE_BYTES_MAX`] or is not UTF-8 gives one fault.
    pub fn load(path: &Path) -> Result<Mesh, Faults> {
        Topology::load_with_fingerprint(path).map(|(mesh, _)| mesh)
    }

    /// Does the same, and also returns the [`fingerprint`] of the file.
    ///
    /// # Errors
    ///
    /// The same as for [`Topology::load`].
    pub fn load_with_fingerprint(path: &Path) -> Result<(Mesh, String), Faults> {
        let text = Topology::read(path)?;
        Ok((Topology::parse(&text).map_err(|faults| faults.in_file(path))?, fingerprint(&text)))
    }

    /// Reads the file at `path`, and does not check its content.
    ///
    /// # Errors
    ///
    /// One fault, as for [`Topology::load`].
    pub fn read(path: &Path) -> Result<String, Faults> {
        read_text(path).map_err(|fault| Faults::from(vec![fault]).in_file(path))
    }

    /// Checks a topology that is already in memory.
    ///
    /// # Errors
    ///
    /// The same as for [`Topology::load`].
    pub fn parse(text: &str) -> Result<Mesh, Faults> {
        if text.len() as u64 > FILE_SIZE_BYTES_MAX {
            return Err(too_large().into());
        }
        let text = text.strip_prefix(text::BYTE_ORDER_MARK).unwrap_or(text);
        let read = |text: &str| check::check(yaml::read(text).map_err(|fault| vec![fault])?);
        let faults_of = |text: &str| read(text).err().unwrap_or_default();
        Ok(read(text).map_err(|faults| invisible::blame(text, faults, faults_of))?)
    }
}

/// Tells whether two files have the same topology. Line ends, empty lines and lines with only a comment do not count.
pub fn fingerprint(text: &str) -> String {
    let lines = text.strip_prefix(text::BYTE_ORDER_MARK).unwrap_or(text).lines().map(str::trim_end);
    let lines = lines.filter(|line| !line.is_empty() && !line.trim_start().starts_with('#'));
    let digest =
        lines.fold(Md5::new(), |digest, line| digest.chain_update(line).chain_update("\n")).finalize();
    digest.iter().take(6).map(|byte| format!("{byte:02x}")).collect()
}

fn read_text(path: &Path) -> Result<String, Fault> {
    let bytes = read_bounded(path).map_err(|cause| {
        Fault::of_file(format!("cannot be read: {cause}"), "name a topology file that this user may read")
    })?;
    if bytes.len() as u64 > FILE_SIZE_BYTES_MAX {
        return Err(too_large());
    }
    if text::is_utf16(&bytes) {
        return Err(Fault::of_file("is UTF-16", text::SAVE_AS_UTF8));
    }
    String::from_utf8(bytes).map_err(|cause| {
        let valid = &cause.as_bytes()[..cause.utf8_error().valid_up_to()];
        let line = 1 + valid.iter().filter(|&&byte| byte == b'\n').count();
        Fault { line: Some(line), ..Fault::of_file("this is not UTF-8 text", "save the file as UTF-8") }
    })
}

/// Reads at most one byte more than allowed, so that reading an endless file stops.
fn read_bounded(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_SIZE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn too_large() -> Fault {
    let message = format!("is larger than {} MiB", FILE_SIZE_BYTES_MAX >> 20);
    Fault::of_file(message, "check that this is the topology; split a mesh that is really so large")
}

#[cfg(test)]
mod tests;
