//! Prints the progress of an installation.

use std::fmt::Display;
use std::io::Write;

use crate::cli::escape::EscapedLine;
use crate::cli::wrap;

/// Prints one line. A closed terminal must not interrupt an installation.
pub(super) fn report(line: impl Display) {
    drop(writeln!(wrap::stdout(), "{}", EscapedLine(line)));
}
