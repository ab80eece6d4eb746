//! Topology errors, worded for operators. This module is independent of YAML.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};

/// A topology error, warning or hint: its location, message and remedy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopologyDiagnostic {
    /// The key, such as `agents.us-east.forward[0].to`. Empty if the diagnostic applies to the whole file.
    pub path: String,
    /// The 1-based line number. `None` if it is unknown, or if the diagnostic applies to the whole file.
    pub line: Option<usize>,
    /// The problem, in lower case and without a full stop.
    pub message: String,
    /// The remedy, in the same style.
    pub fix: String,
}

impl TopologyDiagnostic {
    /// Creates a diagnostic for the whole file.
    pub(crate) fn for_file(message: impl Into<String>, fix: impl Into<String>) -> TopologyDiagnostic {
        TopologyDiagnostic {
            path: String::new(),
            line: None,
            message: message.into(),
            fix: fix.into(),
        }
    }

    /// Creates a diagnostic for a key, without a line number.
    pub(crate) fn for_key(
        path: String,
        message: impl Into<String>,
        fix: impl Into<String>,
    ) -> TopologyDiagnostic {
        TopologyDiagnostic { path, ..TopologyDiagnostic::for_file(message, fix) }
    }
}

impl fmt::Display for TopologyDiagnostic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            write!(f, "{}: ", self.path)?;
        }
        write!(f, "{}; {}", self.message, self.fix)
    }
}

/// All errors in a topology, sorted by line and never empty. `Display` writes one line per error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InvalidTopologyError {
    file: Option<PathBuf>,
    errors: Vec<TopologyDiagnostic>,
}

impl InvalidTopologyError {
    /// The source file, or `None` if the topology was parsed from a string.
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// All errors. Never empty.
    pub fn errors(&self) -> &[TopologyDiagnostic] {
        &self.errors
    }

    pub(crate) fn with_file(self, path: &Path) -> InvalidTopologyError {
        InvalidTopologyError { file: Some(path.to_owned()), ..self }
    }
}

impl From<TopologyDiagnostic> for InvalidTopologyError {
    fn from(error: TopologyDiagnostic) -> InvalidTopologyError {
        InvalidTopologyError::from(vec![error])
    }
}

impl From<Vec<TopologyDiagnostic>> for InvalidTopologyError {
    fn from(mut errors: Vec<TopologyDiagnostic>) -> InvalidTopologyError {
        errors.sort_by_key(|error| error.line);
        InvalidTopologyError { file: None, errors }
    }
}

impl fmt::Display for InvalidTopologyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.errors.iter().enumerate() {
            if index > 0 {
                writeln!(f)?;
            }

            match (&self.file, error.line) {
                (Some(file), Some(line)) => write!(f, "{}:{line}: {error}", file.display())?,
                (Some(file), None) => write!(f, "{}: {error}", file.display())?,
                (None, Some(line)) => write!(f, "line {line}: {error}")?,
                (None, None) => write!(f, "{error}")?,
            }
        }
        Ok(())
    }
}

impl Error for InvalidTopologyError {}
