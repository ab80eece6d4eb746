//! Parses a mesh's topology file into a validated model.
//!
//! One YAML file describes the whole mesh. Every agent and consumer reads the same file and selects its own part. The
//! file passes through these modules:
//!
//! ```text
//! text --yaml--> tree with lines --check--> model::Mesh        or all errors at once
//! ```
//!
//! - `yaml` parses the text into a tree that preserves duplicate keys and line numbers. It detects values that YAML
//!   would silently change. Only this module imports `serde_yaml`.
//! - `check` turns the tree into the model and collects every [`TopologyDiagnostic`]. It does not stop at the first error, so an
//!   operator sees all errors in one run.
//! - [`model`] is the interface for the other crates. Names are resolved and limits are validated, so no other code
//!   checks them again.
//! - [`route`], [`plan`], [`flows`], [`targets`] and [`graph`] analyse a mesh: the route of a metric, the effects of a
//!   change, the required network flows, the Prometheus scrape targets, and a diagram.
//! - [`remote_write_paths`] tells which kinds of database lie behind a node.
//! - [`starter`] generates a starter topology. The `convert` crate generates one from a Graphite relay configuration.
//! - [`text`] handles text encodings and invisible characters. The other crates also use it for their files and inputs.
//! - [`humanize`] formats counts and shell commands for the messages of all crates.
//!
//! The crate is pure: it opens no sockets, does not use tokio, and reads no file but the topology. It does
//! not know whether a directory exists, a host resolves or a port is free.
//!
//! # Validation assumptions
//!
//! - Nodes with the same `host` share a machine. Nodes without `host`, or with `localhost`, count as one
//!   machine too: their ports and spool directories must differ.
//! - A broker does not move messages from one queue to another. An agent forwards everything that it
//!   receives.
//! - Paths (`spool.dir`, `passcode_file`, `tls.cert`) are absolute. A service runs in `/` and an operator's
//!   shell does not, and a path must mean the same file to both. The checks do not open these files.
//! - The syntax is YAML 1.2. `NO` and `on` are strings, unless the key takes a boolean. A number must be in its
//!   shortest form or quoted, because `1.10` would become `1.1`. Anchors, aliases and the merge key `<<` are supported.
//!   Top-level keys that start with `x-` are ignored, so they can hold anchors.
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
//! let errors = Topology::parse("mesh: acme\nagents: { edge: { forward: { to: eu-hb } } }").unwrap_err();
//! assert_eq!(
//!     errors.to_string(),
//!     "line 2: agents.edge.forward.to: unknown broker or agent `eu-hb`; \
//!      declare it under `brokers` or `agents`"
//! );
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod aggregate_warnings;
mod check;
mod cleartext_warnings;
mod competing_consumers;
mod dead_rules;
mod diagnostic;
pub mod exporter_label;
pub mod flows;
pub mod graph;
mod groups;
pub mod humanize;
mod invisible;
pub mod label_name;
mod login_warnings;
pub mod mistyped;
pub mod model;
pub mod names;
pub mod plan;
mod poll_collisions;
pub mod redact;
pub mod remote_write_paths;
pub mod route;
mod rule_warnings;
pub mod schema;
pub mod starter;
pub mod targets;
pub mod text;
mod variables;
mod warnings;
mod yaml;

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use md5::{Digest as _, Md5};

pub use check::addresses::BrokerUrl;
pub use diagnostic::{InvalidTopologyError, TopologyDiagnostic};
pub use model::{Mesh, UnknownNodeError};

/// Maximum size of a topology file, in bytes. An agent with TLS and a user at its hub takes about 500 bytes.
pub const MAX_FILE_SIZE_BYTES: u64 = 8 * 1024 * 1024;

/// The number of digest bytes in a [`fingerprint`].
const FINGERPRINT_BYTES: usize = 6;

/// Reads a YAML file into a [`Mesh`].
#[derive(Debug)]
pub struct Topology;

impl Topology {
    /// Reads and checks the file at `path`.
    ///
    /// # Errors
    ///
    /// Returns every error in the file, each with its key path, remedy and, if known, line number. A file that is
    /// unreadable, larger than [`MAX_FILE_SIZE_BYTES`] or not UTF-8 produces a single error.
    pub fn load(path: &Path) -> Result<Mesh, InvalidTopologyError> {
        Topology::load_with_fingerprint(path).map(|(mesh, _)| mesh)
    }

    /// Like [`Topology::load`], but also returns the file's [`fingerprint`].
    ///
    /// # Errors
    ///
    /// The same as for [`Topology::load`].
    pub fn load_with_fingerprint(path: &Path) -> Result<(Mesh, String), InvalidTopologyError> {
        let text = Topology::read_text(path)?;
        let mesh = Topology::parse(&text).map_err(|errors| errors.with_file(path))?;
        Ok((mesh, fingerprint(&text)))
    }

    /// Reads the file at `path` without validating its content.
    ///
    /// # Errors
    ///
    /// Returns a single error if the file is unreadable, too large or not UTF-8.
    pub fn read_text(path: &Path) -> Result<String, InvalidTopologyError> {
        read_text_file(path).map_err(|error| InvalidTopologyError::from(error).with_file(path))
    }

    /// Checks a topology that is already in memory.
    ///
    /// # Errors
    ///
    /// The same as for [`Topology::load`].
    pub fn parse(text: &str) -> Result<Mesh, InvalidTopologyError> {
        if text.len() as u64 > MAX_FILE_SIZE_BYTES {
            return Err(file_too_large_error().into());
        }

        parse_and_validate(text).map_err(|errors| {
            let find_errors = |text: &str| parse_and_validate(text).err().unwrap_or_default();
            invisible::diagnose_invisible_chars(text, errors, find_errors).into()
        })
    }
}

fn parse_and_validate(text: &str) -> Result<Mesh, Vec<TopologyDiagnostic>> {
    let document = yaml::parse_document(text).map_err(|error| vec![error])?;
    check::validate_document(document)
}

/// Parses `HOST` or `HOST:PORT`, as in a topology.
///
/// # Errors
///
/// Returns a message with the problem and its remedy.
pub fn parse_host_and_port(text: &str) -> Result<(String, Option<u16>), String> {
    Ok(check::addresses::parse_host_and_port(text)?)
}

/// Parses `stomp://HOST[:PORT]` or `stomp+tls://HOST[:PORT]`, as in a topology.
///
/// # Errors
///
/// Returns a message with the problem and its remedy.
pub fn parse_broker_url(text: &str) -> Result<BrokerUrl, String> {
    Ok(check::addresses::parse_broker_url(text)?)
}

/// Hashes a topology so that two files can be compared. Ignores line endings, empty lines and comment-only lines.
pub fn fingerprint(text: &str) -> String {
    let mut hasher = Md5::new();
    for line in text.lines().map(str::trim_end) {
        if line.is_empty() || line.trim_start().starts_with('#') {
            continue;
        }
        hasher.update(line);
        hasher.update("\n");
    }

    hasher
        .finalize()
        .iter()
        .take(FINGERPRINT_BYTES)
        .map(|byte| format!("{byte:02x}"))
        .collect()
}

fn read_text_file(path: &Path) -> Result<String, TopologyDiagnostic> {
    let bytes = read_file_with_limit(path).map_err(|cause| {
        TopologyDiagnostic::for_file(
            format!("cannot be read: {cause}"),
            "specify a topology file that this user can read",
        )
    })?;

    if bytes.len() as u64 > MAX_FILE_SIZE_BYTES {
        return Err(file_too_large_error());
    }

    let text = text::decode(&bytes).map_err(|error| TopologyDiagnostic {
        line: Some(error.line),
        ..TopologyDiagnostic::for_file("is not valid UTF-8", "save the file as UTF-8")
    })?;
    Ok(text.into_owned())
}

/// Reads at most one byte beyond the limit, so that an endless file cannot exhaust memory.
fn read_file_with_limit(path: &Path) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    File::open(path)?
        .take(MAX_FILE_SIZE_BYTES + 1)
        .read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn file_too_large_error() -> TopologyDiagnostic {
    let message = format!("is larger than {} MiB", MAX_FILE_SIZE_BYTES >> 20);
    TopologyDiagnostic::for_file(message, "check that this is the right file, or split the mesh")
}

#[cfg(test)]
mod tests;
