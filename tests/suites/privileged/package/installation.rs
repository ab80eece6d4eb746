//! Builds the Debian package, and installs or unpacks it.
//!
//! The package is installed only if the test runs as root with `CI=true` or `PACKETBOAT_INSTALL=1`. The system must
//! have no existing Packetboat installation, because the test would purge it. In all other cases the package is
//! unpacked into a temporary directory, no maintainer scripts run, and the shipped topology is changed to use free
//! ports.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tests::packetboat::profile_dir;
use tests::ports::TestPort;

/// Packages the binary that was built with this test. Rebuilding would replace it while other tests are running it.
pub(crate) fn build_package(output_dir: &Path) -> Result<PathBuf> {
    let profile = profile_dir();
    ensure!(profile.join("packetboat").exists(), "no binary in {}: cargo build", profile.display());
    let profile = match profile.file_name().and_then(|name| name.to_str()) {
        Some(name) if name != "debug" => name,
        _ => "dev",
    };

    let package = output_dir.join("packetboat.deb");
    let mut deb = Command::new(env!("CARGO"));
    deb.args(["deb", "--package", "packetboat", "--no-build", "--fast", "--compress-system"]);
    deb.args(["--profile", profile, "--output"]);
    deb.arg(&package)
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    run_command(&mut deb).context("cargo-deb is needed: cargo install cargo-deb --locked")?;
    Ok(package)
}

/// The location of the package's files.
pub(crate) enum PackageInstallation {
    /// Installed into this system by dpkg.
    Installed(InstalledPackage),
    /// Unpacked into a directory by dpkg-deb.
    Unpacked { dir: TempDir, _ports: [TestPort; 3] },
}

impl PackageInstallation {
    /// Installs the package if that is allowed. Otherwise unpacks it.
    pub(crate) fn new(package: &Path) -> Result<Self> {
        let is_enabled = |name| std::env::var(name).is_ok_and(|value| value == "1" || value == "true");
        let may_install =
            is_enabled("PACKETBOAT_INSTALL") || (is_enabled("CI") && find_installation_traces().is_empty());
        if may_install && run_command(Command::new("id").arg("-u"))? == "0" {
            return InstalledPackage::new(package).map(Self::Installed);
        }

        let dir = tempfile::tempdir()?;
        run_command(Command::new("dpkg-deb").arg("-x").arg(package).arg(dir.path()))?;
        let ports = [TestPort::reserve(), TestPort::reserve(), TestPort::reserve()];
        relocate_unpacked_files(dir.path(), &ports)?;
        Ok(Self::Unpacked { dir, _ports: ports })
    }

    /// The actual path of the packaged file `path`.
    pub(crate) fn path(&self, path: &str) -> PathBuf {
        match self {
            Self::Installed(_) => PathBuf::from(path),
            Self::Unpacked { dir, .. } => dir.path().join(path.trim_start_matches('/')),
        }
    }

    /// The text of a packaged file.
    pub(crate) fn read_file(&self, path: &str) -> Result<String> {
        fs::read_to_string(self.path(path)).with_context(|| path.to_owned())
    }

    /// Whether the package's scripts have started the agent.
    pub(crate) fn is_started_by_systemd(&self) -> bool {
        matches!(self, Self::Installed(_)) && Path::new("/run/systemd/system").exists()
    }
}

/// Changes the unpacked units and topology, so that they use this directory and these ports.
fn relocate_unpacked_files(root: &Path, ports: &[TestPort; 3]) -> Result<()> {
    let mut files: Vec<PathBuf> = fs::read_dir(root.join("usr/lib/systemd/system"))?
        .map(|entry| Ok(entry?.path()))
        .collect::<Result<_>>()?;
    let topology = root.join("etc/packetboat/topology.yaml");
    files.push(topology.clone());
    for file in &files {
        let mut text = fs::read_to_string(file)?;
        for path in ["/usr/bin/packetboat", "/etc/packetboat", "/var/lib/packetboat"] {
            text = text.replace(path, &format!("{}{path}", root.display()));
        }
        fs::write(file, text)?;
    }

    let mut text = fs::read_to_string(&topology)?;
    for (port, free_port) in ["61613", "2003", "9613"]
        .into_iter()
        .zip(ports.iter().map(TestPort::number))
    {
        ensure!(
            text.contains(&format!(": 127.0.0.1:{port}")),
            "the shipped topology does not listen on {port}"
        );
        text = text.replacen(&format!(": 127.0.0.1:{port}"), &format!(": 127.0.0.1:{free_port}"), 1);
    }
    Ok(fs::write(&topology, text)?)
}

/// The installed package. It is purged on drop, so that a failed test leaves nothing behind.
pub(crate) struct InstalledPackage(());

impl InstalledPackage {
    fn new(package: &Path) -> Result<Self> {
        let existing_traces = find_installation_traces();
        ensure!(
            existing_traces.is_empty(),
            "packetboat is in this system, and this test would purge it: {existing_traces:?}"
        );

        let installed = Self(());
        run_command(Command::new("dpkg").arg("-i").arg(package))?;
        let enabled = Path::new("/etc/systemd/system/multi-user.target.wants/packetboat@edge.service");
        ensure!(enabled.is_symlink(), "packetboat@edge is not enabled");
        Ok(installed)
    }

    /// Purges the package, and checks that nothing is left.
    pub(crate) fn purge(self) -> Result<()> {
        run_command(Command::new("dpkg").args(["--purge", "packetboat"]))?;
        let leftovers = find_installation_traces();
        ensure!(leftovers.is_empty(), "left behind: {leftovers:?}");
        Ok(())
    }
}

impl Drop for InstalledPackage {
    fn drop(&mut self) {
        if !find_installation_traces().is_empty() {
            drop(Command::new("dpkg").args(["--purge", "packetboat"]).output());
        }
    }
}

/// Lists the files, accounts and dpkg entries of a current or previous installation.
fn find_installation_traces() -> Vec<String> {
    let paths = [
        "/usr/bin/packetboat",
        "/etc/packetboat",
        "/var/lib/packetboat",
        "/usr/lib/systemd/system/packetboat@.service",
        "/etc/systemd/system/multi-user.target.wants/packetboat@edge.service",
        "/var/lib/systemd/deb-systemd-helper-enabled/packetboat@.service.dsh-also",
        "/usr/share/doc/packetboat",
        "/usr/share/packetboat",
    ];
    let exists = |path: &&str| Path::new(path).symlink_metadata().is_ok();
    let mut traces: Vec<String> = paths.into_iter().filter(exists).map(str::to_owned).collect();

    for query in ["getent passwd packetboat", "getent group packetboat", "dpkg-query -W packetboat"] {
        if let Ok(entry) = run_command(Command::new("sh").args(["-c", query])) {
            traces.push(entry);
        }
    }
    traces
}

/// Runs the command and returns what it prints. If it fails, the error contains all its output.
pub(crate) fn run_command(command: &mut Command) -> Result<String> {
    let result = command
        .env("DEBIAN_FRONTEND", "noninteractive")
        .stdin(Stdio::null())
        .output();
    let Output { status, stdout, stderr } = result.with_context(|| format!("cannot run {command:?}"))?;
    let stdout = String::from_utf8_lossy(&stdout);
    let stderr = String::from_utf8_lossy(&stderr);
    ensure!(status.success(), "{command:?}: {status}\n{stdout}{stderr}");
    Ok(stdout.trim().to_owned())
}
