//! `packetboat completions`: prints a shell completion script. The package installs a stub per shell that runs this
//! command, so the completions always match the binary.

use std::io::{self, Write};

use clap::CommandFactory;
use clap_complete::Shell;

use crate::cli::{CliArguments, CliError};

#[derive(Debug, clap::Args)]
pub(super) struct CompletionsArguments {
    /// The shell to generate completions for
    shell: Shell,
}

pub(super) fn run(arguments: &CompletionsArguments) -> Result<(), CliError> {
    let mut completions = Vec::new();
    clap_complete::generate(arguments.shell, &mut CliArguments::command(), "packetboat", &mut completions);
    Ok(io::stdout().write_all(&completions)?)
}
