//! `packetboat bundle`: the commands that take a topology to its hosts.

mod create;
mod install;

use clap::Subcommand;

use crate::cli::CliError;

#[derive(Debug, Subcommand)]
pub(super) enum BundleCommand {
    /// Generate certificates and passcodes, and write one bundle per node and broker, one for Prometheus, and a rollout script
    Create(create::CreateArguments),
    /// Check a node's bundle and its connections, install its files, and start or reload the node; run this as root
    #[command(after_help = "\
If a check fails, nothing changes. If a node does not start, the previous files
and units are restored. The package's example agent is disabled.")]
    Install(install::InstallArguments),
    /// Check that the nodes of this host are running and connected; the rollout script uses this
    #[command(hide = true)]
    Health(install::health::HealthArguments),
}

pub(super) fn run(command: &BundleCommand) -> Result<(), CliError> {
    match command {
        BundleCommand::Create(arguments) => create::run(arguments),
        BundleCommand::Install(arguments) => install::run(arguments),
        BundleCommand::Health(arguments) => Ok(arguments.run()?),
    }
}
