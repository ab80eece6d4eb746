//! `packetboat topology init`: creates a starter topology and prints the next steps.

mod next_steps;
mod questions;

use std::fs;
use std::io::{self, IsTerminal, Write};
use std::net::{IpAddr, UdpSocket};
use std::path::{self, Path, PathBuf};

use ::topology::first::{First, Here, NextHop, Scheme, parse_name};
use ::topology::plan::{Effect, plan};
use ::topology::{Mesh, Topology};
use anyhow::{Context, Result, anyhow, bail, ensure};
use clap::Args;
use rustix::process::geteuid;

use self::next_steps::NextSteps;
pub(super) use self::questions::Questions;
use super::file;
use crate::cli::TOPOLOGY;

/// The example topology installed by the package. It is safe to overwrite if unmodified.
const SHIPPED: &str = include_str!("../../../../deploy/topology.yaml");
pub(super) const MESH: &str = "metrics";
/// The package enables the unit of this agent.
pub(super) const AGENT: &str = "edge";

#[derive(Debug, Args)]
pub(in crate::cli) struct InitArguments {
    /// Where to send metrics: graphite://HOST:PORT, prometheus+https://HOST/api/v1/write, or a broker at
    /// stomp://HOST:PORT or stomp+tls://HOST:PORT. If omitted, the command runs interactively
    #[arg(long, value_name = "URL", value_parser = NextHop::parse)]
    to: Option<NextHop>,
    /// The user name for the broker or remote write endpoint
    #[arg(long, value_name = "USER")]
    login: Option<String>,
    /// Add a consumer that writes metrics from the broker to this database
    #[arg(long, value_name = "URL", value_parser = NextHop::parse_database)]
    consumer: Option<NextHop>,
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
    #[arg(short, long, value_name = "FILE", default_value = TOPOLOGY)]
    output: PathBuf,
    /// Overwrite an existing file, keeping a backup. Not needed for the unmodified example from the package
    #[arg(long)]
    force: bool,
}

pub(super) fn run(arguments: &InitArguments) -> Result<()> {
    let stdin = io::stdin();
    let is_asked = arguments.to.is_none() && stdin.is_terminal();
    let mut questions = is_asked.then(|| Questions::new(stdin.lock(), io::stderr()));
    let output = Some(&*arguments.output).filter(|file| *file != Path::new("-"));
    let old =
        output.map(|file| replaceable(file, arguments.force, questions.as_mut())).transpose()?.flatten();
    let first = match &mut questions {
        Some(questions) => questions.first(arguments)?,
        None => from_flags(arguments)?,
    };
    let output = output.map(path::absolute).transpose()?;
    let (text, mesh) = write(&first, output.as_deref())?;
    let mut out = io::stdout().lock();
    let Some(output) = output else { return Ok(out.write_all(text.as_bytes())?) };

    let old = old.filter(|old| old != text.as_bytes());
    save(&output, &text, old.as_deref())?;
    let old = old.and_then(|old| Topology::parse(&String::from_utf8_lossy(&old)).ok());
    let changes =
        old.iter().flat_map(|old| plan(old, &mesh).into_iter().filter(|it| old.agent(&it.node).is_ok()));
    for change in changes.filter(|change| change.effect == Effect::Orphan) {
        writeln!(out, "If metrics are queued on `{}`: {}.", change.node, change.text)?;
    }
    let has_units = output == Path::new(TOPOLOGY) && has_units();
    Ok(write!(out, "{}", NextSteps { mesh: &mesh, old: old.as_ref(), file: &output, has_units })?)
}

/// Writes `text` to `file`, and backs up the previous contents, `old`, if they differ.
pub(super) fn save(file: &Path, text: &str, old: Option<&[u8]>) -> Result<()> {
    let cannot_write = || cannot_write(file);
    let old = old.filter(|old| *old != text.as_bytes());
    let copy = old.map(|old| keep_copy(file, old)).transpose().with_context(cannot_write)?;
    file::replace(file, text).with_context(cannot_write)?;
    let kept = copy.map(|copy| format!(" The previous file was saved as {}.", copy.display()));
    Ok(writeln!(io::stdout(), "Wrote {}.{}", file.display(), kept.unwrap_or_default())?)
}

/// Returns the spool directory of `agent` for a topology written to `output`. Only root and the systemd units can
/// create directories under `/var/lib`.
pub(super) fn spool_dir(output: Option<&Path>, agent: &str) -> PathBuf {
    match output.filter(|output| *output != Path::new(TOPOLOGY) && !geteuid().is_root()) {
        None => Path::new("/var/lib/packetboat").join(agent),
        Some(output) => output.with_file_name("spool").join(agent),
    }
}

fn cannot_write(file: &Path) -> String {
    let who = if geteuid().is_root() { "" } else { "use sudo, or " };
    format!("cannot write {} ({who}choose another file with -o)", file.display())
}

/// Checks that `file` may be written, so that the command fails before the main prompts. Returns its current contents.
pub(super) fn replaceable(
    file: &Path,
    force: bool,
    questions: Option<&mut Questions<impl io::BufRead, impl Write>>,
) -> Result<Option<Vec<u8>>> {
    let dir = path::absolute(file)?.with_file_name("");
    fs::create_dir_all(&dir).with_context(|| cannot_write(file))?;
    rustix::fs::access(&dir, rustix::fs::Access::WRITE_OK).with_context(|| cannot_write(file))?;
    let name = file.display();
    let old = match fs::metadata(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Ok(old) if !old.is_file() => bail!("{name} is not a regular file; pass a file or `-` to -o"),
        _ => fs::read(file).with_context(|| format!("cannot read {name}"))?,
    };
    let is_told = match questions {
        _ if force || old.is_empty() || old == SHIPPED.as_bytes() => true,
        Some(questions) => {
            questions.yes_or_no(&format!("{name} already exists. Overwrite it and keep a backup?"))?
        }
        None => false,
    };
    ensure!(is_told, "{name} already exists; overwrite it with --force, or choose another file with -o");
    Ok(Some(old).filter(|old| !old.is_empty()))
}

fn from_flags(arguments: &InitArguments) -> Result<First> {
    let missing =
        "no destination given; pass one, such as --to graphite://HOST:2003, or run this in a terminal";
    Ok(First {
        mesh: arguments.mesh.clone().unwrap_or_else(|| MESH.to_owned()),
        agent: arguments.agent.clone().unwrap_or_else(|| AGENT.to_owned()),
        to: arguments.to.clone().context(missing)?,
        login: arguments.login.clone(),
        consumer: arguments.consumer.clone(),
        open: arguments.open,
    })
}

/// Generates the topology for the file `output`, and validates it as a node would.
fn write(first: &First, output: Option<&Path>) -> Result<(String, Mesh)> {
    let protocol = first.to.protocol;
    ensure!(
        first.login.is_none() || protocol != Scheme::Graphite,
        "Graphite does not support authentication; remove --login"
    );
    let no_broker = "a consumer requires a broker; remove --consumer, or use --to stomp://HOST:PORT";
    ensure!(first.consumer.is_none() || protocol == Scheme::Stomp, no_broker);
    let output = output.unwrap_or(Path::new(TOPOLOGY));
    let spool_dir = spool_dir(Some(output), &first.agent);
    let passcode_file = output.with_file_name(format!("{}.passcode", first.to.name()));
    let text = first.text(Here { spool_dir: &spool_dir, passcode_file: &passcode_file, is_own: &is_own });
    let mesh = Topology::parse(&text).map_err(|faults| {
        let faults: Vec<String> = faults.faults().iter().map(ToString::to_string).collect();
        anyhow!("nothing was written: {}", faults.join(". "))
    })?;
    Ok((text, mesh))
}

/// Whether `host` is the name or an address of this machine. Does no DNS lookup.
fn is_own(host: &str) -> bool {
    let name = rustix::system::uname().nodename().to_string_lossy().to_ascii_lowercase();
    let host = host.to_ascii_lowercase();
    match host.parse::<IpAddr>() {
        Ok(ip) => UdpSocket::bind((ip, 0)).is_ok(),
        Err(_) => name.split('.').next() == host.split('.').next(),
    }
}

/// Backs up `file`, whose contents are `old`, in the same directory without overwriting a different backup.
fn keep_copy(file: &Path, old: &[u8]) -> io::Result<PathBuf> {
    let ending = if old == SHIPPED.as_bytes() { "example" } else { "old" };
    let mut copy = PathBuf::from(format!("{}.{ending}", file.display()));
    for number in 2.. {
        if copy.symlink_metadata().is_err() || fs::read(&copy).is_ok_and(|other| other == old) {
            break;
        }
        copy.set_extension(format!("{ending}{number}"));
    }
    fs::copy(file, &copy)?;
    Ok(copy)
}

/// Whether systemd is running and the package's units are installed.
fn has_units() -> bool {
    let has_unit = |dir| Path::new(dir).join("systemd/system/packetboat@.service").exists();
    Path::new("/run/systemd/system").exists() && ["/etc", "/lib", "/usr/lib"].into_iter().any(has_unit)
}
