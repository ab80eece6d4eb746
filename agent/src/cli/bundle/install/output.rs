//! Prints the progress of an installation.

use std::fmt::Display;
use std::io::{self, Write};

use crate::cli::escape::EscapedLine;

/// Prints one line. A closed terminal must not interrupt an installation.
pub(super) fn report(line: impl Display) {
    drop(writeln!(io::stdout(), "{}", EscapedLine(line)));
}
