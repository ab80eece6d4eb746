//! Locates programs that `tests/tools/programs` installs because they are outdated or missing in Debian 12, and the
//! Packetboat releases that `tests/run` builds.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::process::ChildProcess;

const INSTALL_DIR: &str = "/var/cache/packetboat-tests";

/// A directory of installed programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ProgramBundle {
    Artemis,
    Debian13,
    JavaAgent,
    DebianTesting,
    Upstream,
    Released,
}

impl ProgramBundle {
    fn name(self) -> &'static str {
        match self {
            Self::Artemis => "artemis",
            Self::Debian13 => "debian13",
            Self::JavaAgent => "javaagent",
            Self::DebianTesting => "testing",
            Self::Upstream => "upstream",
            Self::Released => "released",
        }
    }

    /// Resolves a path inside this bundle.
    ///
    /// # Panics
    /// If the bundle is missing or excluded.
    pub(crate) fn path(self, relative_path: &str) -> PathBuf {
        let name = self.name();
        assert!(
            !self.is_excluded(),
            "this test lacks the attribute #[cfg_attr(without = \"{name}\", ignore)]"
        );

        let path = Path::new(INSTALL_DIR).join(name).join(relative_path);
        assert!(path.exists(), "{} is missing; tests/run installs it", path.display());
        path
    }

    /// Whether it is installed and not excluded.
    pub(crate) fn is_available(self) -> bool {
        !self.is_excluded() && Path::new(INSTALL_DIR).join(self.name()).exists()
    }

    /// Whether this test run excludes the bundle, see `build.rs`.
    fn is_excluded(self) -> bool {
        option_env!("PACKETBOAT_WITHOUT")
            .is_some_and(|names| names.split_whitespace().any(|name| name == self.name()))
    }
}

/// The `packetboat` of the previous release.
pub fn previous_release() -> PathBuf {
    let commits = include_str!("../../fixtures/released/commits.txt");
    let commit = commits.lines().next_back().unwrap();
    ProgramBundle::Released.path(commit).join("packetboat")
}

/// The Java agent of OpenTelemetry.
pub fn java_agent_path() -> PathBuf {
    ProgramBundle::JavaAgent.path("opentelemetry-javaagent.jar")
}

/// The path of a file installed from Debian testing, such as `usr/bin/vmagent`.
pub fn debian_testing_path(relative_path: &str) -> PathBuf {
    ProgramBundle::DebianTesting.path(relative_path)
}

/// The version of an installed Debian package.
///
/// # Panics
/// If it is not installed.
pub fn package_version(package: &str) -> String {
    let output = Command::new("dpkg-query")
        .args(["--show", "--showformat=${Version}", package])
        .output();
    let output = output.expect("Debian has dpkg-query");
    assert!(output.status.success(), "{package} is not installed");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Creates a command for [`ChildProcess::spawn`] that runs a Debian 13 program. Debian 13's `/usr` is bind-mounted over
/// the host's in a private mount namespace, which disappears when the program exits.
pub(crate) fn debian13_command(program: &str) -> Command {
    let mut command = ChildProcess::command("unshare");
    command.args(["--mount", "sh", "-c", "mount --bind \"$0\" /usr && exec \"$@\""]);
    command.arg(ProgramBundle::Debian13.path("usr")).arg(program);
    command
}
