//! The programs that `tests/programs` installs, because Debian 12 has older ones or none. Also the released
//! versions of Packetboat, which `tests/run` builds.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::Process;

const FOLDER: &str = "/var/cache/packetboat-tests";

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
    ///
    /// # Panics
    /// If the part is missing or excluded.
    pub(crate) fn path(self, inside: &str) -> PathBuf {
        let name = self.name();
        assert!(
            !self.is_excluded(),
            "this test lacks the attribute #[cfg_attr(without = \"{name}\", ignore)]"
        );
        let path = Path::new(FOLDER).join(name).join(inside);
        assert!(path.exists(), "{} is missing; tests/run installs it", path.display());
        path
    }

    /// Whether it is installed and not excluded.
    pub(crate) fn is_available(self) -> bool {
        !self.is_excluded() && Path::new(FOLDER).join(self.name()).exists()
    }

    /// Whether this test run excludes the part, see `build.rs`.
    fn is_excluded(self) -> bool {
        option_env!("PACKETBOAT_WITHOUT")
            .is_some_and(|names| names.split_whitespace().any(|name| name == self.name()))
    }
}

/// The `packetboat` of a released commit.
pub fn released(commit: &str) -> PathBuf {
    Part::Released.path(commit).join("packetboat")
}

/// The Java agent of OpenTelemetry.
pub fn java_agent() -> PathBuf {
    Part::JavaAgent.path("opentelemetry-javaagent.jar")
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
