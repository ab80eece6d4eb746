//! The programs that `tests/programs` installs, because Debian 12 has older ones or none. Also the released
//! versions of Packetboat, which `tests/run` builds.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::Process;

const FOLDER: &str = "/var/cache/packetboat-tests";
/// The environment variable in which `tests/run` lists what it could not install.
const WITHOUT: &str = "PACKETBOAT_WITHOUT";

/// A folder of installed programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Artemis,
    Debian13,
    JavaAgent,
    Testing,
    Upstream,
    Released,
}

impl Part {
    fn name(self) -> &'static str {
        match self {
            Self::Artemis => "artemis",
            Self::Debian13 => "debian13",
            Self::JavaAgent => "javaagent",
            Self::Testing => "testing",
            Self::Upstream => "upstream",
            Self::Released => "released",
        }
    }

    /// A file or folder in it.
    pub(crate) fn path(self, inside: &str) -> PathBuf {
        Path::new(FOLDER).join(self.name()).join(inside)
    }

    /// Whether `tests/run` could not install it. Tests pass over it only then.
    pub(crate) fn is_passed_over(self) -> bool {
        std::env::var(WITHOUT).is_ok_and(|names| names.split_whitespace().any(|name| name == self.name()))
    }
}

/// Whether `tests/run` could not install some brokers or databases.
pub fn are_missing() -> bool {
    [Part::Artemis, Part::Debian13, Part::Testing].into_iter().any(Part::is_passed_over)
}

/// The `packetboat` of a released commit. `None` if `tests/run` has found no git history to build it from.
///
/// # Panics
/// If it is missing for another reason.
pub fn released(commit: &str) -> Option<PathBuf> {
    let path = Part::Released.path(commit).join("packetboat");
    let is_built = path.is_file();
    let remedy = "`tests/run --only released` builds it";
    assert!(is_built || Part::Released.is_passed_over(), "{} is not there: {remedy}", path.display());
    is_built.then_some(path)
}

/// The Java agent of OpenTelemetry. `None` if `tests/run` could not install it.
pub fn java_agent() -> Option<PathBuf> {
    (!Part::JavaAgent.is_passed_over()).then(|| Part::JavaAgent.path("opentelemetry-javaagent.jar"))
}

/// A file of the programs from Debian's testing, such as `usr/bin/vmagent`.
pub fn of_testing(inside: &str) -> PathBuf {
    Part::Testing.path(inside)
}

/// The version of a package of this machine.
///
/// # Panics
/// If it is not installed.
pub fn package_version(package: &str) -> String {
    let output = Command::new("dpkg-query").args(["--show", "--showformat=${Version}", package]).output();
    let output = output.expect("Debian has dpkg-query");
    assert!(output.status.success(), "{package} is not installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// A command for [`Process::spawn`] that runs a program of Debian 13. The program sees the `/usr` of Debian 13
/// and otherwise the files of this machine. The mount is visible to this program only, and ends with it.
pub(crate) fn debian13_command(program: &str) -> Command {
    let mut command = Process::command("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /usr && exec \"$@\""]);
    command.arg(Part::Debian13.path("usr")).arg(program);
    command
}
