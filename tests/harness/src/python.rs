//! Locates the Python environment with the PyPI packages that the tests need.

use std::path::{Path, PathBuf};

use crate::manual::REPOSITORY_ROOT;

/// Returns `PACKETBOAT_PYTHON`, or the interpreter in `target/`. `tests/run` sets up both.
///
/// # Panics
/// If there is none.
pub fn python_path() -> PathBuf {
    let default_path = Path::new(REPOSITORY_ROOT).join("target/python/bin/python");
    let python = std::env::var_os("PACKETBOAT_PYTHON").map_or(default_path, PathBuf::from);
    assert!(python.is_file(), "{} is not there: tests/run makes it", python.display());
    python
}
