//! Tests the life cycle of the Debian package: verify its units with systemd, run the agent as the unit's user with the
//! shipped topology until it is ready, upgrade the package, and purge it completely.
//!
//! See `installation` for where the package is installed. It contains the binary built with this test, in any profile,
//! because the test covers only the packaging.

mod installation;

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use tokio::process::Child;
use tokio::time::{interval, timeout};

use installation::{PackageInstallation, run_command};

const TOPOLOGY_PATH: &str = "/etc/packetboat/topology.yaml";
const UNIT_PATHS: [&str; 2] =
    ["/usr/lib/systemd/system/packetboat@.service", "/usr/lib/systemd/system/packetboat-consumer@.service"];
/// Exposure of at most 3.0 out of 10, as systemd-analyze counts it.
const MAX_EXPOSURE_TENTHS: u32 = 30;
const READY_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn the_package_installs_runs_as_its_user_and_purges() -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let package = installation::build_package(scratch.path())?;
    let installation = PackageInstallation::new(&package)?;

    for unit in UNIT_PATHS {
        verify_unit(&installation.path(unit))?;
    }
    check_topology(&installation)?;
    run_until_ready(&installation).await?;

    if let PackageInstallation::Installed(installed) = installation {
        let owner = run_command(Command::new("stat").args(["-c", "%U:%G %a", "/var/lib/packetboat"]))?;
        ensure!(
            owner == "root:root 755",
            "/var/lib/packetboat does not have the owner and mode that systemd sets: {owner}"
        );
        upgrade_keeps_the_topology(&package, scratch.path())?;
        installed.purge()?;
    }
    Ok(())
}

/// Checks that the unit is valid and hardened, and that its command exists.
fn verify_unit(unit: &Path) -> Result<()> {
    let verify = Command::new("systemd-analyze")
        .args(["verify", "--man=no"])
        .arg(unit)
        .output()?;
    let stderr = String::from_utf8_lossy(&verify.stderr);
    // systemd-analyze also reports problems of other units in this system.
    let is_valid = verify.status.success() && !stderr.contains("packetboat");
    ensure!(is_valid, "systemd-analyze verify {}: {stderr}", unit.display());

    let mut security = Command::new("systemd-analyze");
    security.args(["security", "--offline=true", "--no-pager"]);
    security.arg(format!("--threshold={MAX_EXPOSURE_TENTHS}")).arg(unit);
    run_command(&mut security).map(drop)
}

/// Validates the shipped topology, both unchanged and with all examples enabled.
fn check_topology(installation: &PackageInstallation) -> Result<()> {
    let shipped_topology = installation.read_file(TOPOLOGY_PATH)?;
    let catalogue = installation.read_file("/usr/share/doc/packetboat/topology/examples/catalogue.yaml")?;
    let examples: String = catalogue.lines().map(|line| uncomment_example(line) + "\n").collect();
    ensure!(examples.contains("\nconsumers:"), "the examples have no consumer");

    let schema = shipped_topology
        .lines()
        .next()
        .and_then(|first| first.strip_prefix("# yaml-language-server: $schema="));
    let schema = installation.path(schema.context("the first line names no schema")?);
    ensure!(schema.is_file(), "the package has no {}", schema.display());

    let dir = tempfile::tempdir()?;
    let with_examples = dir.path().join("examples.yaml");
    fs::write(&with_examples, examples)?;
    for file in [installation.path(TOPOLOGY_PATH), with_examples] {
        let packetboat = installation.path("/usr/bin/packetboat");
        run_command(Command::new(packetboat).args(["topology", "check"]).arg(file))?;
    }
    Ok(())
}

/// Uncomments an example line. In an example, the `#` is not followed by a space.
fn uncomment_example(line: &str) -> String {
    let (indent, rest) = line.split_at(line.len() - line.trim_start().len());
    match rest.strip_prefix('#') {
        Some(example) if example.starts_with(|c| c != ' ') => format!("{indent}{example}"),
        _ => line.to_owned(),
    }
}

/// Runs the unit's command as the unit's user, unless systemd has already started it. Checks that the agent becomes
/// ready, reports its link as down, and shuts down cleanly.
async fn run_until_ready(installation: &PackageInstallation) -> Result<()> {
    let topology = installation.read_file(TOPOLOGY_PATH)?;
    let line = topology.lines().find_map(|line| line.trim().strip_prefix("http: "));
    let http = line
        .and_then(|rest| rest.split_whitespace().next())
        .context("no http in the shipped topology")?;
    let mut agent = if installation.is_started_by_systemd() {
        None
    } else {
        Some(start_unit_command(installation)?)
    };

    let check_result = check_ready_with_link_down(http, agent.as_mut()).await;
    // Always stop the agent, because a user with a running process cannot be purged.
    let stop_result = match agent {
        Some(agent) => terminate_agent(agent).await,
        None => Ok(()),
    };
    check_result.and(stop_result)
}

async fn check_ready_with_link_down(http: &str, agent: Option<&mut Child>) -> Result<()> {
    timeout(READY_TIMEOUT, wait_until_ready(http, agent))
        .await
        .context("not ready in time")??;

    let metrics = http_get(http, "/metrics")?;
    let is_down = metrics.lines().any(|line| line == r#"packetboat_link_up{to="eu"} 0"#);
    ensure!(is_down, "the link is not down before it is configured: {metrics}");
    Ok(())
}

/// Checks that the agent shuts down cleanly on SIGTERM.
async fn terminate_agent(mut agent: Child) -> Result<()> {
    let pid = agent.id().context("the agent has ended")?;
    run_command(Command::new("sh").args(["-c", &format!("kill -TERM {pid}")]))?;

    let status = timeout(READY_TIMEOUT, agent.wait())
        .await
        .context("SIGTERM did not end it")??;
    ensure!(status.success(), "{status} after SIGTERM");
    Ok(())
}

/// Waits until `/readyz` returns 200.
async fn wait_until_ready(http: &str, mut agent: Option<&mut Child>) -> Result<()> {
    let mut ticks = interval(Duration::from_millis(50));
    while http_get(http, "/readyz").is_err() {
        ticks.tick().await;
        if let Some(agent) = &mut agent
            && let Some(status) = agent.try_wait()?
        {
            bail!("the unit's command ended before it was ready: {status}; what it said is above");
        }
    }
    Ok(())
}

/// Starts the `ExecStart` of the agent's unit for `edge`. If the package is installed, the command runs as the unit's
/// user, with the state directory that systemd would create.
fn start_unit_command(installation: &PackageInstallation) -> Result<Child> {
    let unit = installation.read_file(UNIT_PATHS[0])?;
    let setting = |key: &str| {
        let value = unit
            .lines()
            .find_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        value
            .map(|value| value.replace("%i", "edge"))
            .with_context(|| format!("the unit has no {key}"))
    };
    let user = setting("User")?;
    let group = setting("Group")?;
    let state_dir = installation.path("/var/lib").join(setting("StateDirectory")?);

    let mut command = match installation {
        PackageInstallation::Installed(_) => {
            let mode = setting("StateDirectoryMode")?;
            run_command(
                Command::new("install")
                    .args(["-d", "-o", &user, "-g", &group, "-m", &mode])
                    .arg(state_dir),
            )?;
            format!(
                "setpriv --reuid={user} --regid={group} --init-groups --no-new-privs --bounding-set=-all "
            )
        }
        PackageInstallation::Unpacked { .. } => {
            fs::create_dir_all(state_dir)?;
            String::new()
        }
    };
    command += &setting("ExecStart")?;

    let mut words = command.split_whitespace();
    let mut start = tokio::process::Command::new(words.next().context("ExecStart is empty")?);
    Ok(start.args(words).stdin(Stdio::null()).kill_on_drop(true).spawn()?)
}

/// A newer package with another `topology.yaml` leaves the operator's file in place.
fn upgrade_keeps_the_topology(package: &Path, scratch: &Path) -> Result<()> {
    let tree = scratch.join("tree");
    let newer_package = scratch.join("newer.deb");
    run_command(Command::new("dpkg-deb").arg("-R").arg(package).arg(&tree))?;
    edit_file(&tree.join("etc/packetboat/topology.yaml"), |text| text + "# shipped later\n")?;
    edit_file(&tree.join("DEBIAN/control"), |text| text.replacen("\nVersion: ", "\nVersion: 9+", 1))?;
    run_command(
        Command::new("dpkg-deb")
            .args(["-Znone", "-b"])
            .arg(&tree)
            .arg(&newer_package),
    )?;

    edit_file(Path::new(TOPOLOGY_PATH), |text| text + "# the operator's\n")?;
    let edited_topology = fs::read_to_string(TOPOLOGY_PATH)?;

    // This matches the default choice at apt's prompt, which keeps the file.
    run_command(
        Command::new("dpkg")
            .args(["--force-confdef", "-i"])
            .arg(&newer_package),
    )?;

    let version = run_command(Command::new("dpkg-query").args(["-W", "-f=${Version}", "packetboat"]))?;
    ensure!(version.starts_with("9+"), "the newer package is not installed, but {version}");
    ensure!(
        fs::read_to_string(TOPOLOGY_PATH)? == edited_topology,
        "the upgrade changed the operator's topology"
    );
    Ok(())
}

fn edit_file(file: &Path, change: impl FnOnce(String) -> String) -> Result<()> {
    let text = fs::read_to_string(file).with_context(|| file.display().to_string())?;
    Ok(fs::write(file, change(text))?)
}

/// Returns the body of a 200 response.
fn http_get(host: &str, path: &str) -> Result<String> {
    let call = ureq::get(format!("http://{host}{path}"));
    let request = call.config().timeout_global(Some(Duration::from_secs(5))).build();
    Ok(request.call()?.body_mut().read_to_string()?)
}
