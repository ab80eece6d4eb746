//! The result of `bundle create`, and the operator's next steps.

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
    /// The hosts that need it.
    pub(crate) hosts: String,
    /// The command that installs it there.
    pub(crate) command: String,
    pub(crate) change: Change,
}

/// How a bundle differs from the previous run.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    New,
    /// These files were added, changed or removed.
    Files(Vec<String>),
    Unchanged,
}
