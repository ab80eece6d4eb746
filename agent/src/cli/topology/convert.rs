//! `packetboat topology convert`: translates the configuration of a Graphite relay.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{self, Path, PathBuf};

use ::topology::FILE_SIZE_BYTES_MAX;
use ::topology::convert::{Choices, convert};
use ::topology::first::parse_name;
use anyhow::{Context, Error, Result, ensure};
use clap::Args;

use super::init;

#[derive(Debug, Args)]
pub(in crate::cli) struct ConvertArguments {
    /// The configuration of carbon-c-relay or carbon-relay-ng, or carbon's carbon.conf or relay-rules.conf
    file: PathBuf,
    /// The name of the agent
    #[arg(long, value_name = "NAME", value_parser = parse_name, default_value = init::AGENT)]
    agent: String,
    /// The name of the mesh
    #[arg(long, value_name = "NAME", value_parser = parse_name, default_value = init::MESH)]
    mesh: String,
    /// The file to write; `-` prints the topology instead
    #[arg(short, long, value_name = "FILE", default_value = "-")]
    output: PathBuf,
    /// Replace the file if it exists, and keep a copy. The unchanged example of the package needs no --force
    #[arg(long)]
    force: bool,
}

pub(super) fn run(ConvertArguments { file, agent, mesh, output, force }: &ConvertArguments) -> Result<()> {
    let text = read(file).with_context(|| format!("cannot read {}", file.display()))?;
    let output = Some(output).filter(|file| *file != Path::new("-")).map(path::absolute).transpose()?;
    let choices = Choices { mesh, agent, spool_dir: &init::spool_dir(output.as_deref(), agent) };
    let converted = convert(file, &text, &read_all, choices).map_err(Error::msg)?;
    let mut report = io::stderr().lock();
    converted.notes.iter().try_for_each(|note| writeln!(report, "{note}"))?;
    let relay = converted.relay;
    let text = converted.text.with_context(|| {
        format!("nothing was written, because no route of this {relay} has a translation")
    })?;
    match output {
        None => io::stdout().write_all(text.as_bytes())?,
        Some(output) => {
            let old = init::replaceable(&output, *force, None::<&mut init::Questions<io::Empty, io::Sink>>)?;
            init::save(&output, &text, old.as_deref())?;
        }
    }
    let missing = converted.notes.iter().filter(|note| note.is_missing).count();
    ensure!(
        missing == 0,
        "the topology is valid, but differs from this {relay}; mend each line that says `not translated` ({missing})"
    );
    Ok(())
}

/// Only comments are likely to have another encoding than UTF-8.
fn read(file: &Path) -> io::Result<String> {
    let mut bytes = Vec::new();
    File::open(file)?.take(FILE_SIZE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > FILE_SIZE_BYTES_MAX {
        return Err(io::Error::other(format!("it is larger than {} MiB", FILE_SIZE_BYTES_MAX >> 20)));
    }
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Reads one file, or those that fit a name with one `*`.
fn read_all(file: &Path) -> io::Result<Vec<(PathBuf, String)>> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let mut files = vec![file.to_owned()];
    if let Some((start, end)) =
        name.split_once('*').filter(|_| !name.contains(['?', '[']) && name.matches('*').count() == 1)
    {
        let fits = |other: &str| {
            other.strip_prefix(start).is_some_and(|rest| rest.ends_with(end))
                && other.starts_with('.') == start.starts_with('.')
        };
        let entries =
            fs::read_dir(Path::new(".").join(file.with_file_name("")))?.collect::<io::Result<Vec<_>>>()?;
        let names = entries.iter().map(fs::DirEntry::file_name).filter(|name| fits(&name.to_string_lossy()));
        files = names.map(|name| file.with_file_name(name)).collect();
        files.sort();
    }
    files.into_iter().map(|file| read(&file).map(|text| (file, text))).collect()
}
