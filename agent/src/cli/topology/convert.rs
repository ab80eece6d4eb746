//! `packetboat topology convert`: converts a Graphite relay configuration to a topology.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::net::{IpAddr, ToSocketAddrs};
use std::path::{self, Path, PathBuf};

use ::convert::{RelayConversion, RelayConversionOptions, RelayHostEnvironment, convert_relay_config};
use ::topology::starter::parse_name;
use ::topology::text::decode_lossy;
use ::topology::{MAX_FILE_SIZE_BYTES, Mesh, Topology};
use anyhow::{Context, Error, Result, ensure};
use clap::Args;

use super::init;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::wrap;

#[derive(Debug, Args)]
pub(in crate::cli) struct RelayConvertArguments {
    /// The configuration file of carbon-c-relay, carbon-relay-ng, carbon-relay or carbon-aggregator. For the last
    /// two, pass carbon.conf
    file: PathBuf,
    /// The agent name
    #[arg(long, value_name = "NAME", value_parser = parse_name, default_value = init::DEFAULT_AGENT_NAME)]
    agent: String,
    /// The mesh name
    #[arg(long, value_name = "NAME", value_parser = parse_name, default_value = init::DEFAULT_MESH_NAME)]
    mesh: String,
    /// The output file, or `-` for standard output
    #[arg(short, long, value_name = "FILE", default_value = "-")]
    output: PathBuf,
    /// Overwrite an existing file, keeping a backup. Not needed for the unmodified example from the package
    #[arg(long)]
    force: bool,
    /// Compare how the relay and the topology route the metric names in this file (`-` for standard input), and print
    /// the differences instead of the topology. Reads names, metric lines, .wsp paths, or Graphite's index.json
    #[arg(long, value_name = "NAMES")]
    verify: Option<PathBuf>,
    /// Verify this existing topology, for example after editing it, instead of a newly generated one
    #[arg(long, value_name = "FILE", requires = "verify", conflicts_with = "output")]
    against: Option<PathBuf>,
}

pub(super) fn run(arguments: &RelayConvertArguments) -> Result<()> {
    let RelayConvertArguments { file, agent, mesh, output, force, verify, against } = arguments;
    let output = if output == Path::new("-") {
        None
    } else {
        Some(path::absolute(output)?)
    };

    let choices = RelayConversionOptions {
        mesh,
        agent,
        spool_dir: &init::default_spool_dir(output.as_deref(), agent),
    };
    let conversion = convert_relay_config(file, &LocalRelayEnvironment, choices).map_err(Error::msg)?;
    for note in &conversion.notes {
        writeln!(PipeTolerantWriter(wrap::stderr()), "{note}")?;
    }

    let relay = conversion.relay_name;
    let text = conversion.topology_yaml.as_deref().with_context(|| {
        format!("nothing was written because none of the {relay} routes could be translated")
    })?;
    if let Some(output) = output {
        let old_contents = init::confirm_overwrite_and_read(
            &output,
            *force,
            None::<&mut init::InitPrompter<io::Empty, io::Sink>>,
        )?;
        init::save_with_backup(&output, text, old_contents.as_deref())?;
    } else if verify.is_none() {
        PipeTolerantWriter(io::stdout()).write_all(text.as_bytes())?;
    }

    match (verify, against) {
        (Some(names_file), Some(edited_file)) => {
            return verify_routing(&conversion, &Topology::load(edited_file)?, names_file);
        }
        (Some(names_file), None) => verify_routing(&conversion, &Topology::parse(text)?, names_file)?,
        (None, _) => {}
    }

    let untranslated_count = conversion.notes.iter().filter(|note| note.is_untranslated).count();
    ensure!(
        untranslated_count == 0,
        "the topology is valid but differs from the {relay} configuration; fix the items marked `not translated` ({untranslated_count})"
    );
    Ok(())
}

fn verify_routing(conversion: &RelayConversion, mesh: &Mesh, names_file: &Path) -> Result<()> {
    let mut bytes = Vec::new();
    let result = if names_file == Path::new("-") {
        io::stdin().read_to_end(&mut bytes)
    } else {
        File::open(names_file).and_then(|mut file| file.read_to_end(&mut bytes))
    };
    result.with_context(|| format!("cannot read {}", names_file.display()))?;

    let report = conversion
        .compare_with_mesh(mesh, &decode_lossy(&bytes))
        .map_err(Error::msg)?;
    for line in report.differences.iter().chain(&report.summary) {
        writeln!(PipeTolerantWriter(io::stdout()), "{line}")?;
    }
    for note in &report.notes {
        writeln!(PipeTolerantWriter(wrap::stderr()), "{note}")?;
    }

    match report.failure {
        Some(message) => Err(Error::msg(message)),
        None => Ok(()),
    }
}

struct LocalRelayEnvironment;

impl RelayHostEnvironment for LocalRelayEnvironment {
    /// Decodes lossily, because only comments are likely to contain invalid UTF-8.
    fn read_file(&self, file: &Path) -> io::Result<String> {
        let mut bytes = Vec::new();
        File::open(file)?
            .take(MAX_FILE_SIZE_BYTES + 1)
            .read_to_end(&mut bytes)?;
        if bytes.len() as u64 > MAX_FILE_SIZE_BYTES {
            return Err(io::Error::other(format!("it is larger than {} MiB", MAX_FILE_SIZE_BYTES >> 20)));
        }
        Ok(decode_lossy(&bytes))
    }

    fn list_directory(&self, folder: &Path) -> Vec<String> {
        let Ok(entries) = fs::read_dir(Path::new(".").join(folder)) else {
            return Vec::new();
        };
        entries
            .flatten()
            .map(|entry| entry.file_name().to_string_lossy().into_owned())
            .collect()
    }

    fn resolve_host(&self, name: &str) -> Vec<IpAddr> {
        let Ok(addresses) = (name, 0).to_socket_addrs() else {
            return Vec::new();
        };
        let mut ips: Vec<_> = addresses.map(|address| address.ip()).collect();
        ips.dedup();
        ips
    }
}
