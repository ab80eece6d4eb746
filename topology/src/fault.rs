//! Faults in a topology, in words for the operator. This module knows nothing about YAML.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};

/// One mistake in a topology: its place, the message, and how to fix it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The key, such as `agents.us-east.forward[0].to`. Empty if the fault concerns the whole file.
    pub path: String,
    /// The line, counted from 1. `None` if it is unknown, or if the fault concerns the whole file.
    pub line: Option<usize>,
    /// The mistake: lower case, no full stop.
    pub message: String,
    /// How to fix it, in the same form.
    pub fix: String,
}

impl Fault {
    /// A fault of the file as a whole.
    pub(crate) fn of_file(message: impl Into<String>, fix: impl Into<String>) -> Fault {
        Fault { path: String::new(), line: None, message: message.into(), fix: fix.into() }
    }

    /// A fault of a key, without its line.
    pub(crate) fn of_key(path: String, message: impl Into<String>, fix: impl Into<String>) -> Fault {
        Fault { path, ..Fault::of_file(message, fix) }
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        write!(f, "{}; {}", self.message, self.fix)
    }
}

/// All faults of one topology, sorted by line and never empty. `Display` writes one line per fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Faults {
    file: Option<PathBuf>,
    faults: Vec<Fault>,
}

impl Faults {
    /// The file that was read; `None` for a text from memory.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// All faults, at least one.
    pub fn faults(&self) -> &[Fault] {
        &self.faults
    }

    pub(crate) fn in_file(self, path: &Path) -> Faults {
        Faults { file: Some(path.to_owned()), ..self }
    }
}

impl From<Fault> for Faults {
    fn from(fault: Fault) -> Faults {
        Faults::from(vec![fault])
    }
}

impl From<Vec<Fault>> for Faults {
    fn from(mut faults: Vec<Fault>) -> Faults {
        faults.sort_by_key(|fault| fault.line);
        Faults { file: None, faults }
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, fault) in self.faults.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }
            match (&self.file, fault.line) {
                (Some(file), Some(line)) => write!(f, "{}:{line}: {fault}", file.display())?,
                (Some(file), None) => write!(f, "{}: {fault}", file.display())?,
                (None, Some(line)) => write!(f, "line {line}: {fault}")?,
                (None, None) => write!(f, "{fault}")?,
            }
        }
        Ok(())
    }
}

impl Error for Faults {}
