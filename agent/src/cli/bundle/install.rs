//! `packetboat bundle install`: validates the bundles of this host's nodes, places their files and starts their units.
//!
//! Every check runs before the first change. If a node then fails to start, the files and units are restored.

mod contents;
mod files;
pub(super) mod health;
mod local_nodes;
mod output;
mod preflight;
mod staging;
mod stranded;
mod units;

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use ::topology::{Mesh, Topology};
use anyhow::{Context, Result, bail, ensure};
use rustix::process::geteuid;

use self::contents::{BundleContents, CONFIG_DIR};
use self::files::FileChanges;
use self::local_nodes::LocalNodes;
use self::output::report;
use self::units::{Action, UnitChange};
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE};

/// The topology that the last installation replaced, which may contain manual edits.
const PREVIOUS_TOPOLOGY_FILE: &str = "/etc/packetboat/topology.yaml.previous";

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct InstallArguments {
    /// The bundle of each agent or consumer to run on this host
    #[arg(value_name = "FILE", required = true)]
    bundles: Vec<PathBuf>,
    /// Run all checks and list the changes, without making them
    #[arg(long)]
    dry_run: bool,
    /// Only install the files, for a host without systemd
    #[arg(long)]
    no_start: bool,
    /// Restart the nodes even if a reload would be enough, or if nothing has changed
    #[arg(long, conflicts_with = "no_start")]
    restart: bool,
    /// Install a topology change even if it may drop, orphan or reject metrics
    #[arg(long)]
    allow_loss: bool,
    /// Install even if a next hop rejects the node, or if a working connection would become unreachable
    #[arg(long)]
    ignore_connection_errors: bool,
}

/// The changes that have passed all checks.
struct Installation<'m> {
    files: FileChanges,
    units: Vec<UnitChange<'m>>,
    /// The nodes that are installed on this host afterwards.
    nodes: LocalNodes<'m>,
    warnings: Vec<String>,
}

pub(super) fn run(arguments: &InstallArguments) -> Result<(), CliError> {
    require_root()?;
    let contents = BundleContents::read(&arguments.bundles)?;
    let _lock = lock_config_dir()?;

    let old_mesh = Topology::load(Path::new(DEFAULT_TOPOLOGY_FILE)).ok();
    let installation = prepare(arguments, &contents, old_mesh.as_ref()).context("nothing was changed")?;

    if installation.files.paths().next().is_none() && installation.units.is_empty() {
        // The Ansible role looks for this line.
        report("already up to date");
    } else if arguments.dry_run {
        installation.preview();
    } else {
        installation.apply(&contents.fingerprint)?;
    }

    for warning in &installation.warnings {
        report(format_args!("warning: {warning}"));
    }
    stranded::report_stranded_spools(old_mesh.as_ref(), &installation.nodes.nodes);
    if arguments.no_start {
        report("no node was started or reloaded, because of --no-start");
    }
    Ok(())
}

fn require_root() -> Result<()> {
    ensure!(geteuid().is_root(), "only root can install a bundle; run this command with sudo");
    Ok(())
}

/// Keeps other installations out until the returned file is closed.
fn lock_config_dir() -> Result<Option<File>> {
    let Ok(dir) = File::open(CONFIG_DIR) else {
        return Ok(None);
    };
    dir.try_lock()
        .context("another bundle is being installed; wait for it to finish")?;
    Ok(Some(dir))
}

/// Runs all checks, without changing the host.
fn prepare<'m>(
    arguments: &InstallArguments,
    contents: &'m BundleContents,
    old_mesh: Option<&Mesh>,
) -> Result<Installation<'m>> {
    // A dry run also works before the package is installed.
    let group = files::find_service_group()?;
    ensure!(
        group.is_some() || arguments.dry_run,
        "the user packetboat does not exist; install the Packetboat package first"
    );

    let existing_units = if arguments.no_start {
        local_nodes::infer_units(contents, old_mesh)
    } else {
        units::list_units()?
    };
    let nodes = LocalNodes::find(contents, old_mesh, existing_units)?;
    if !arguments.no_start && !arguments.dry_run {
        for node in &nodes.nodes {
            units::require_unit_file(&node.systemd_unit())?;
        }
    }

    let mut files = FileChanges::new(group);
    for (path, file) in &contents.credentials {
        // A credential that no bundle created may have no other copy.
        if let Ok(old_content) = fs::read(path)
            && old_content != file.content
        {
            let backup = format!("{}.previous", path.display());
            files.add(Path::new(&backup), &old_content, file.is_secret || files::is_private(path))?;
        }
        files.add(path, &file.content, file.is_secret)?;
    }
    nodes.check_shared_files(contents, &files)?;
    nodes.check_host_files(contents, group.is_some())?;

    // The topology is placed last, so that it never names a file that is still missing.
    let topology_file = Path::new(DEFAULT_TOPOLOGY_FILE);
    let is_private = files::is_private(topology_file);
    let is_example = old_mesh.is_some_and(local_nodes::is_packaged_example);
    let deployed_mesh = if is_example { None } else { old_mesh };
    if let Ok(old_text) = fs::read(topology_file)
        && old_text != contents.topology.as_bytes()
        && !is_example
    {
        files.add(Path::new(PREVIOUS_TOPOLOGY_FILE), &old_text, is_private)?;
    }
    files.add(topology_file, contents.topology.as_bytes(), is_private)?;

    if topology_file.exists() && !is_example {
        nodes.check_plan(deployed_mesh, &contents.mesh, arguments.allow_loss)?;
    }
    let warnings =
        preflight::check_nodes(contents, deployed_mesh, &nodes, arguments.ignore_connection_errors)?;

    let mut units = Vec::new();
    if !arguments.no_start {
        units = nodes.plan_units(contents, old_mesh, &files, arguments.restart);
    }
    Ok(Installation { files, units, nodes, warnings })
}

impl Installation<'_> {
    fn preview(&self) {
        for path in self.files.paths() {
            report(format_args!("would install {}", path.display()));
        }
        for UnitChange { unit, action, .. } in &self.units {
            report(format_args!("would {action} {}", unit.name));
        }
    }

    /// Makes the changes, or undoes them if one fails.
    fn apply(&self, fingerprint: &str) -> Result<()> {
        self.files.apply()?;
        for path in self.files.paths() {
            report(format_args!("installed {}", path.display()));
        }

        for (index, change) in self.units.iter().enumerate() {
            let Err(error) = change.apply(fingerprint) else {
                continue;
            };
            if change.action != Action::Retire {
                units::report_journal(&change.unit.name);
            }

            match self.roll_back(&self.units[..=index]) {
                Ok(()) => bail!("{error:#}; the previous files and units were restored"),
                Err(cause) => bail!("{error:#}; restoring the previous state failed too: {cause:#}"),
            }
        }
        Ok(())
    }

    /// Attempts every step, and returns the first error.
    fn roll_back(&self, changes: &[UnitChange<'_>]) -> Result<()> {
        let mut results = vec![self.files.restore()];
        for change in changes.iter().rev() {
            results.push(change.unit.restore());
        }
        results.into_iter().collect()
    }
}
