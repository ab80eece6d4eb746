//! Topology errors, worded for operators. This module is independent of YAML.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};

/// A topology error: its location, message and remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fault {
    /// The key, such as `agents.us-east.forward[0].to`. Empty if the error applies to the whole file.
    pub path: String,
    /// The 1-based line number. `None` if it is unknown, or if the error applies to the whole file.
    pub line: Option<usize>,
    /// The problem, in lower case and without a full stop.
    pub message: String,
    /// The remedy, in the same style.
    pub fix: String,
}

impl Fault {
    /// Creates an error for the whole file.
    pub(crate) fn of_file(message: impl Into<String>, fix: impl Into<String>) -> Fault {
        Fault { path: String::new(), line: None, message: message.into(), fix: fix.into() }
    }

    /// Creates an error for a key, without a line number.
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

/// All errors in a topology, sorted by line and never empty. `Display` writes one line per error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Faults {
    file: Option<PathBuf>,
    faults: Vec<Fault>,
}

impl Faults {
    /// The source file, or `None` if the topology was parsed from a string.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// All errors. Never empty.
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
