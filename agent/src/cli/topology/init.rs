//! `packetboat topology init`: creates a starter topology and prints the next steps.

mod next_steps;
mod prompter;

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::{self, Path, PathBuf};

use ::topology::plan::{TopologyChangeEffect, plan_changes};
use ::topology::starter::{
    DeploymentNode, DeploymentOptions, NextHopProtocol, StarterBrokerOptions, StarterNextHop,
    StarterTopologyHost, StarterTopologyOptions, is_packaged_example, parse_name,
};
use ::topology::{Mesh, Topology};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::builder::ArgPredicate;
use clap::{ArgGroup, Args};
use rustix::process::geteuid;

use self::next_steps::{DeploymentNextSteps, InitNextSteps, describe_open_listeners};
pub(super) use self::prompter::InitPrompter;
use super::file;
use crate::cli::local_node::is_local_host;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::{DEFAULT_TOPOLOGY_FILE, STATE_ROOT_DIR, wrap};

pub(super) const DEFAULT_MESH_NAME: &str = "metrics";
/// The package enables the unit of this agent.
pub(super) const DEFAULT_AGENT_NAME: &str = "edge";

#[derive(Debug, Args)]
#[command(group(ArgGroup::new("deployment").multiple(true)))]
pub(in crate::cli) struct TopologyInitArguments {
    /// Where to send metrics: Graphite at HOST:PORT or graphite://HOST:PORT, remote write at
    /// prometheus+http(s)://HOST/api/v1/write, or a broker at stomp://HOST:PORT or stomp+tls://HOST:PORT. If omitted, the command runs interactively
    #[arg(long, value_name = "URL", value_parser = StarterNextHop::parse)]
    to: Option<StarterNextHop>,
    /// The user name for the broker or remote write endpoint
    #[arg(long, value_name = "USER", conflicts_with = "deployment")]
    login: Option<String>,
    /// The broker's virtual host; defaults to /
    #[arg(long, value_name = "NAME")]
    vhost: Option<String>,
    /// Somebody else runs the broker. `bundle create` then prints a request for its owner instead of generating credentials
    #[arg(long)]
    external: bool,
    /// Add a consumer that writes metrics from the broker to this database
    #[arg(long, value_name = "URL", value_parser = StarterNextHop::parse_database)]
    consumer: Option<StarterNextHop>,
    /// Write a whole deployment, with an agent on HOST that accepts plaintext from its network. Repeat for each site
    #[arg(long, value_name = "[NAME=]HOST", value_parser = DeploymentNode::parse, group = "deployment")]
    site: Vec<DeploymentNode>,
    /// Like --site, for an agent that Prometheus and other nodes cannot connect to
    #[arg(long, value_name = "[NAME=]HOST", value_parser = DeploymentNode::parse, group = "deployment")]
    dmz: Vec<DeploymentNode>,
    /// With --site or --dmz, a host that runs a consumer; defaults to the database host. Repeat for each consumer, even
    /// if they share a host
    #[arg(long, value_name = "[NAME=]HOST", value_parser = DeploymentNode::parse)]
    consumer_host: Vec<DeploymentNode>,
    /// With --site or --dmz, the URL of graphite-web. The consumers then catch up as fast as carbon's cache allows, and report and replay
    /// the metrics that carbon drops
    #[arg(long, value_name = "URL")]
    graphite_web: Option<String>,
    /// With --site or --dmz, the name of the broker; defaults to the first label of its host name
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    broker: Option<String>,
    /// Allow other hosts to send metrics and read the status without authentication
    #[arg(long, conflicts_with = "deployment")]
    open: bool,
    /// The agent name; defaults to edge
    #[arg(long, value_name = "NAME", value_parser = parse_name, conflicts_with = "deployment")]
    agent: Option<String>,
    /// The mesh name; defaults to metrics
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    mesh: Option<String>,
    /// The output file, or `-` for standard output. With --site or --dmz, it defaults to ./topology.yaml
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    #[arg(default_value_ifs(["site", "dmz"].map(|flag| (flag, ArgPredicate::IsPresent, "topology.yaml"))))]
    output: PathBuf,
    /// Overwrite an existing file, keeping a backup. Not needed for the unmodified example from the package
    #[arg(long)]
    force: bool,
}

impl TopologyInitArguments {
    fn broker_options(&self) -> StarterBrokerOptions {
        StarterBrokerOptions { vhost: self.vhost.clone(), is_external: self.external }
    }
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

    let output = path::absolute(&arguments.output)?;
    let is_deployment = !arguments.site.is_empty() || !arguments.dmz.is_empty();
    let text = if is_deployment {
        render_deployment(arguments)?
    } else {
        ensure!(
            arguments.consumer_host.is_empty()
                && arguments.graphite_web.is_none()
                && arguments.broker.is_none(),
            "--consumer-host, --graphite-web and --broker require --site or --dmz"
        );
        let settings = match &mut prompter {
            Some(prompter) => prompter.prompt_for_settings(arguments)?,
            None => settings_from_flags(arguments)?,
        };
        let file = if is_stdout {
            Path::new(DEFAULT_TOPOLOGY_FILE)
        } else {
            &output
        };
        render_single_host(&settings, file)?
    };
    let mesh = validate(&text)?;

    if is_stdout {
        io::stdout().write_all(text.as_bytes())?;
        return Ok(());
    }

    let mut out = wrap::stdout();
    let old_contents = old_contents.filter(|contents| contents != text.as_bytes());
    save_with_backup(&output, &text, old_contents.as_deref())?;

    let old_mesh =
        old_contents.and_then(|contents| Topology::parse(&topology::text::decode_lossy(&contents)).ok());
    if let Some(old_mesh) = &old_mesh {
        for change in plan_changes(old_mesh, &mesh) {
            if change.effect == TopologyChangeEffect::Orphan && old_mesh.agent(&change.node).is_ok() {
                writeln!(out, "If metrics are queued on `{}`: {}.", change.node, change.description)?;
            }
        }
    }

    write!(out, "{}", describe_open_listeners(&mesh))?;
    if is_deployment {
        write!(out, "{}", DeploymentNextSteps { mesh: &mesh, file: &arguments.output })?;
        return Ok(());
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

    let may_overwrite = if force || is_packaged_example(&old_contents) {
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
        broker_options: arguments.broker_options(),
        consumer_database: arguments.consumer.clone(),
        open: arguments.open,
    })
}

fn render_deployment(arguments: &TopologyInitArguments) -> Result<String> {
    let options = DeploymentOptions {
        mesh: arguments.mesh.clone().unwrap_or_else(|| DEFAULT_MESH_NAME.to_owned()),
        sites: arguments.site.clone(),
        dmzs: arguments.dmz.clone(),
        broker: arguments
            .to
            .clone()
            .context("no broker given; add --to stomp+tls://HOST")?,
        broker_name: arguments.broker.clone(),
        broker_options: arguments.broker_options(),
        consumers: arguments.consumer_host.clone(),
        graphite_web: arguments.graphite_web.clone(),
        database: arguments
            .consumer
            .clone()
            .context("no database given; add --consumer graphite://HOST:2003")?,
    };
    options
        .render()
        .map_err(|error| anyhow!("nothing was written: {error}"))
}

/// Renders the topology of one agent for the file `output`.
fn render_single_host(settings: &StarterTopologyOptions, output: &Path) -> Result<String> {
    let protocol = settings.next_hop.protocol;
    ensure!(
        settings.login.is_none() || protocol != NextHopProtocol::Graphite,
        "Graphite does not support authentication; remove --login"
    );
    ensure!(
        settings.broker_options == StarterBrokerOptions::default() || protocol == NextHopProtocol::Stomp,
        "--vhost and --external require a broker; remove them, or use --to stomp+tls://HOST"
    );
    let no_broker = "a consumer requires a broker; remove --consumer, or use --to stomp://HOST:PORT";
    ensure!(settings.consumer_database.is_none() || protocol == NextHopProtocol::Stomp, no_broker);

    let spool_dir = default_spool_dir(Some(output), &settings.agent);
    let passcode_file = output.with_file_name(format!("{}.passcode", settings.next_hop.name()));
    Ok(settings.render(StarterTopologyHost {
        spool_dir: &spool_dir,
        passcode_file: &passcode_file,
        is_own_hostname: &is_local_host,
    }))
}

/// Validates the generated topology as a node would.
fn validate(text: &str) -> Result<Mesh> {
    Topology::parse(text).map_err(|errors| {
        let errors: Vec<String> = errors.errors().iter().map(ToString::to_string).collect();
        anyhow!("nothing was written: {}", errors.join(". "))
    })
}

/// Backs up `file`, which contains `old_contents`, in the same directory without overwriting a different backup.
fn create_backup(file: &Path, old_contents: &[u8]) -> io::Result<PathBuf> {
    let extension = if is_packaged_example(old_contents) {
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
