//! The result of `bundle create`, and the operator's next steps.

use std::path::PathBuf;

/// The outcome of a run. It also lists the changes that a failed run has made.
#[derive(Debug, Default)]
pub struct Report {
    /// Whether this run has created the CA.
    pub has_new_ca: bool,
    /// The number of certificates that were issued for the first time.
    pub new_certificates: usize,
    /// The number of passcodes that were generated.
    pub new_passcodes: usize,
    /// The certificates that were issued again, each with the reason.
    pub reissued: Vec<String>,
    /// The bundles, in the order of installation.
    pub bundles: Vec<WrittenBundle>,
    /// The archives and credentials that the topology no longer uses.
    pub removed_files: Vec<String>,
    /// Where `removed_files` are now.
    pub removed_dir: PathBuf,
    /// The script that installs all bundles, if it has any host to connect to.
    pub rollout_script: Option<PathBuf>,
    /// What to ask of the owner of each external broker.
    pub broker_requests: Vec<String>,
    /// Remarks that need no action.
    pub notes: Vec<String>,
    /// Conditions that the operator should fix.
    pub warnings: Vec<String>,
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
pub struct WrittenBundle {
    /// Its file name.
    pub archive: String,
    /// The program that it is for.
    pub kind: BundleKind,
    /// The hosts that need it, as far as the topology names them.
    pub hosts: Vec<String>,
    /// How it differs from the previous run.
    pub change: Change,
}

/// The program that a bundle is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BundleKind {
    /// RabbitMQ.
    Broker,
    /// An agent or a consumer, which is installed after the nodes of lower stages.
    Node {
        /// Its position in the order of installation.
        stage: usize,
    },
    /// Prometheus and Alertmanager.
    Prometheus,
}

/// How a bundle differs from the previous run.
#[derive(Debug, PartialEq, Eq)]
pub enum Change {
    /// The previous run had no such bundle.
    New,
    /// These files were added, changed or removed.
    Files(Vec<String>),
    /// It has the same content as before.
    Unchanged,
}
