//! The result of `bundle create`, and the operator's next steps.

use std::collections::BTreeSet;
use std::path::PathBuf;

/// The outcome of a run. It also lists the changes that a failed run has made.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) has_new_ca: bool,
    pub(crate) new_certificates: usize,
    pub(crate) new_passcodes: usize,
    /// The certificates that were issued again, each with the reason.
    pub(crate) reissued: Vec<String>,
    /// The bundles, in the order of installation.
    pub(crate) bundles: Vec<WrittenBundle>,
    /// The archives and credentials that the topology no longer uses, and where they were moved.
    pub(crate) removed_files: Vec<String>,
    pub(crate) removed_dir: PathBuf,
    pub(crate) rollout_script: PathBuf,
    /// The hosts of nodes and brokers on which that script has not installed their current bundles.
    pub(crate) pending_hosts: BTreeSet<String>,
    pub(crate) notes: Vec<String>,
    pub(crate) warnings: Vec<String>,
}

impl Report {
    pub(super) fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

/// A bundle in the output directory.
#[derive(Debug)]
pub(crate) struct WrittenBundle {
    /// Its file name.
    pub(crate) archive: String,
    pub(crate) kind: BundleKind,
    /// The hosts that need it, as far as the topology names them.
    pub(crate) hosts: Vec<String>,
    /// The SHA-256 of its file.
    pub(crate) digest: [u8; 32],
    pub(crate) change: Change,
}

/// The program that a bundle is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BundleKind {
    Broker,
    /// An agent or a consumer, which is installed after the nodes of lower stages.
    Node {
        stage: usize,
    },
    Prometheus,
}

/// How a bundle differs from the previous run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    New,
    /// These files were added, changed or removed.
    Files(Vec<String>),
    Unchanged,
}
