//! `packetboat topology init`: creates a starter topology and prints the next steps.

mod next_steps;
mod prompter;

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, UdpSocket};
use std::path::{self, Path, PathBuf};

use ::topology::plan::{TopologyChangeEffect, plan_changes};
use ::topology::starter::{
    NextHopProtocol, StarterNextHop, StarterTopologyHost, StarterTopologyOptions, parse_name,
};
use ::topology::{Mesh, Topology};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use rustix::process::geteuid;

use self::next_steps::InitNextSteps;
pub(super) use self::prompter::InitPrompter;
use super::file;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::{DEFAULT_TOPOLOGY_FILE, STATE_ROOT_DIR};

/// The example topology installed by the package. It is safe to overwrite if unmodified.
const EXAMPLE_TOPOLOGY: &str = include_str!("../../../../deploy/topology.yaml");
pub(super) const DEFAULT_MESH_NAME: &str = "metrics";
/// The package enables the unit of this agent.
pub(super) const DEFAULT_AGENT_NAME: &str = "edge";

#[derive(Debug, Args)]
pub(in crate::cli) struct TopologyInitArguments {
    /// Where to send metrics: graphite://HOST:PORT, prometheus+https://HOST/api/v1/write, or a broker at
    /// stomp://HOST:PORT or stomp+tls://HOST:PORT. If omitted, the command runs interactively
    #[arg(long, value_name = "URL", value_parser = StarterNextHop::parse)]
    to: Option<StarterNextHop>,
    /// The user name for the broker or remote write endpoint
    #[arg(long, value_name = "USER")]
    login: Option<String>,
    /// Add a consumer that writes metrics from the broker to this database
    #[arg(long, value_name = "URL", value_parser = StarterNextHop::parse_database)]
    consumer: Option<StarterNextHop>,
    /// Allow other hosts to send metrics and read the status without authentication
    #[arg(long)]
    open: bool,
    /// The agent name; defaults to edge
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    agent: Option<String>,
    /// The mesh name; defaults to metrics
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    mesh: Option<String>,
    /// The output file, or `-` for standard output
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    output: PathBuf,
    /// Overwrite an existing file, keeping a backup. Not needed for the unmodified example from the package
    #[arg(long)]
    force: bool,
}

pub(super) fn run(arguments: &TopologyInitArguments) -> Result<()> {
    let stdin = io::stdin();
    let is_interactive = arguments.to.is_none() && stdin.is_terminal();
    let mut prompter = if is_interactive {
        Some(InitPrompter::new(stdin.lock(), io::stderr()))
    } else {
        None
    };

    let is_stdout = arguments.output == Path::new("-");
    let old_contents = if is_stdout {
        None
    } else {
        confirm_overwrite_and_read(&arguments.output, arguments.force, prompter.as_mut())?
    };

    let settings = match &mut prompter {
        Some(prompter) => prompter.prompt_for_settings(arguments)?,
        None => settings_from_flags(arguments)?,
    };

    if is_stdout {
        let (text, _) = generate_topology(&settings, None)?;
        io::stdout().write_all(text.as_bytes())?;
        return Ok(());
    }

    let output = path::absolute(&arguments.output)?;
    let (text, mesh) = generate_topology(&settings, Some(&output))?;
    let mut out = io::stdout().lock();
    let old_contents = old_contents.filter(|contents| contents != text.as_bytes());
    save_with_backup(&output, &text, old_contents.as_deref())?;

    let old_mesh =
        old_contents.and_then(|contents| Topology::parse(&String::from_utf8_lossy(&contents)).ok());
    if let Some(old_mesh) = &old_mesh {
        for change in plan_changes(old_mesh, &mesh) {
            if change.effect == TopologyChangeEffect::Orphan && old_mesh.agent(&change.node).is_ok() {
                writeln!(out, "If metrics are queued on `{}`: {}.", change.node, change.description)?;
            }
        }
    }

    let has_units = output == Path::new(DEFAULT_TOPOLOGY_FILE) && has_systemd_units();
    write!(
        out,
        "{}",
        InitNextSteps {
            mesh: &mesh,
            old_mesh: old_mesh.as_ref(),
            file: &output,
            uses_systemd: has_units
        }
    )?;
    Ok(())
}

/// Writes `text` to `file`, and backs up `old_contents` if they differ.
pub(super) fn save_with_backup(file: &Path, text: &str, old_contents: Option<&[u8]>) -> Result<()> {
    let mut backup_note = String::new();
    if let Some(old_contents) = old_contents
        && old_contents != text.as_bytes()
    {
        let backup = create_backup(file, old_contents).with_context(|| format_write_error(file))?;
        backup_note = format!(" The previous file was saved as {}.", backup.display());
    }

    file::replace_atomically(file, text).with_context(|| format_write_error(file))?;
    writeln!(PipeTolerantWriter(io::stdout()), "Wrote {}.{backup_note}", file.display())?;
    Ok(())
}

/// Returns the spool directory of `agent` for a topology written to `output`. Only root and the systemd units can
/// create directories under `/var/lib`.
pub(super) fn default_spool_dir(output: Option<&Path>, agent: &str) -> PathBuf {
    if let Some(output) = output
        && output != Path::new(DEFAULT_TOPOLOGY_FILE)
        && !geteuid().is_root()
    {
        return output.with_file_name("spool").join(agent);
    }
    Path::new(STATE_ROOT_DIR).join(agent)
}

fn format_write_error(file: &Path) -> String {
    let sudo_hint = if geteuid().is_root() { "" } else { "use sudo, or " };
    format!("cannot write {} ({sudo_hint}choose another file with -o)", file.display())
}

/// Checks that `file` may be written, so that the command fails before the main prompts. Returns its current contents.
pub(super) fn confirm_overwrite_and_read(
    file: &Path,
    force: bool,
    prompter: Option<&mut InitPrompter<impl io::BufRead, impl Write>>,
) -> Result<Option<Vec<u8>>> {
    let dir = path::absolute(file)?.with_file_name("");
    fs::create_dir_all(&dir).with_context(|| format_write_error(file))?;
    rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK).with_context(|| format_write_error(file))?;

    let name = file.display();
    let old_contents = match fs::metadata(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Ok(metadata) if !metadata.is_file() => {
            bail!("{name} is not a regular file; pass a file or `-` to -o")
        }
        _ => fs::read(file).with_context(|| format!("cannot read {name}"))?,
    };
    if old_contents.is_empty() {
        return Ok(None);
    }

    let may_overwrite = if force || old_contents == EXAMPLE_TOPOLOGY.as_bytes() {
        true
    } else if let Some(prompter) = prompter {
        prompter.confirm(&format!("{name} already exists. Overwrite it and keep a backup?"))?
    } else {
        false
    };
    ensure!(
        may_overwrite,
        "{name} already exists; overwrite it with --force, or choose another file with -o"
    );
    Ok(Some(old_contents))
}

fn settings_from_flags(arguments: &TopologyInitArguments) -> Result<StarterTopologyOptions> {
    let no_destination =
        "no destination given; pass one, such as --to graphite://HOST:2003, or run this in a terminal";
    Ok(StarterTopologyOptions {
        mesh: arguments.mesh.clone().unwrap_or_else(|| DEFAULT_MESH_NAME.to_owned()),
        agent: arguments
            .agent
            .clone()
            .unwrap_or_else(|| DEFAULT_AGENT_NAME.to_owned()),
        next_hop: arguments.to.clone().context(no_destination)?,
        login: arguments.login.clone(),
        consumer_database: arguments.consumer.clone(),
        open: arguments.open,
    })
}

/// Generates the topology for the file `output`, and validates it as a node would.
fn generate_topology(settings: &StarterTopologyOptions, output: Option<&Path>) -> Result<(String, Mesh)> {
    let protocol = settings.next_hop.protocol;
    ensure!(
        settings.login.is_none() || protocol != NextHopProtocol::Graphite,
        "Graphite does not support authentication; remove --login"
    );
    let no_broker = "a consumer requires a broker; remove --consumer, or use --to stomp://HOST:PORT";
    ensure!(settings.consumer_database.is_none() || protocol == NextHopProtocol::Stomp, no_broker);

    let output = output.unwrap_or(Path::new(DEFAULT_TOPOLOGY_FILE));
    let spool_dir = default_spool_dir(Some(output), &settings.agent);
    let passcode_file = output.with_file_name(format!("{}.passcode", settings.next_hop.name()));
    let text = settings.render(StarterTopologyHost {
        spool_dir: &spool_dir,
        passcode_file: &passcode_file,
        is_own_hostname: &is_local_host,
    });

    let mesh = Topology::parse(&text).map_err(|errors| {
        let errors: Vec<String> = errors.errors().iter().map(ToString::to_string).collect();
        anyhow!("nothing was written: {}", errors.join(". "))
    })?;
    Ok((text, mesh))
}

/// Whether `host` is the name or an address of this machine. Does no DNS lookup.
fn is_local_host(host: &str) -> bool {
    let name = rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
        Err(_) => name.split('.').next() == host.split('.').next(),
    }
}

/// Backs up `file`, which contains `old_contents`, in the same directory without overwriting a different backup.
fn create_backup(file: &Path, old_contents: &[u8]) -> io::Result<PathBuf> {
    let extension = if old_contents == EXAMPLE_TOPOLOGY.as_bytes() {
        "example"
    } else {
        "old"
    };
    let mut backup = PathBuf::from(format!("{}.{extension}", file.display()));
    for number in 2.. {
        let is_unused = backup.symlink_metadata().is_err();
        if is_unused || fs::read(&backup).is_ok_and(|contents| contents == old_contents) {
            break;
        }
        backup.set_extension(format!("{extension}{number}"));
    }

    fs::copy(file, &backup)?;
    Ok(backup)
}

/// Whether systemd is running and the package's units are installed.
fn has_systemd_units() -> bool {
    let has_unit = |dir| Path::new(dir).join("systemd/system/packetboat@.service").exists();
    Path::new("/run/systemd/system").exists() && ["/etc", "/lib", "/usr/lib"].into_iter().any(has_unit)
}
