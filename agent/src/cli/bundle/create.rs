//! `packetboat bundle create`: writes the bundles, and prints the commands that install them.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use ::topology::Topology;
use bundle::create::{CreateRequest, create};
use bundle::report::{BundleKind, Change, Report, WrittenBundle};
use forwarder::Clock;
use topology::humanize::ShellWord;

use crate::cli::escape::EscapedLine;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::block_on;
use crate::cli::{CliError, load_topology, wrap};

const SECRETS_HELP: &str = "\
Later runs reuse the credentials in DIR/secrets. To bring your own, put them there:
  ca.pem, ca.key                   the CA; its key is only needed to issue certificates
  certificates/NAME.pem, NAME.key  the certificate of a node, a broker or `prometheus.scraper`
  passcodes/SERVER/LOGIN.passcode  the passcode of a login at a broker or agent
  supplied/[NODE/]FILE             a credential for a database, exporter, proxy or external broker";

#[derive(Debug, clap::Args)]
#[command(after_help = SECRETS_HELP)]
pub(in crate::cli) struct CreateArguments {
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = "topology.yaml")]
    topology: PathBuf,
    /// The directory for the bundles and their secrets
    #[arg(short, long, value_name = "DIR", default_value = "bundles")]
    output: PathBuf,
    /// Reissue the generated certificates for another year; keeps the CA, the keys and the passcodes
    #[arg(long)]
    renew: bool,
}

pub(super) fn run(arguments: &CreateArguments) -> Result<(), CliError> {
    let text = Topology::read_text(&arguments.topology)
        .map_err(|error| CliError::InvalidTopology(error.to_string()))?;
    let mesh = load_topology(&arguments.topology)?;
    let request = CreateRequest {
        mesh: &mesh,
        topology_text: &text,
        topology_file: &arguments.topology,
        output: &arguments.output,
        renew: arguments.renew,
        now_seconds: Clock::system().now_seconds(),
    };

    let mut report = Report::default();
    let result = block_on(create(request, &mut report))?;

    let mut out = PipeTolerantWriter(wrap::stdout());
    print_changes(&mut out, &report, &arguments.output)?;
    result?;

    print_next_steps(&mut out, &report)?;
    // Wrapping would break the commands.
    for request in &report.broker_requests {
        out.flush()?;
        writeln!(PipeTolerantWriter(io::stdout()), "\n{request}")?;
    }
    for note in &report.notes {
        writeln!(out, "note: {}", EscapedLine(note))?;
    }
    for warning in &report.warnings {
        writeln!(PipeTolerantWriter(wrap::stderr()), "warning: {}", EscapedLine(warning))?;
    }
    Ok(())
}

fn print_changes(out: &mut impl Write, report: &Report, dir: &Path) -> io::Result<()> {
    let mut created = Vec::new();
    if report.has_new_ca {
        created.push("a new CA".to_owned());
    }
    for (count, noun) in [(report.new_certificates, "certificate"), (report.new_passcodes, "passcode")] {
        match count {
            0 => {}
            1 => created.push(format!("1 {noun}")),
            _ => created.push(format!("{count} {noun}s")),
        }
    }
    if !created.is_empty() {
        let secrets = dir.join("secrets");
        writeln!(
            out,
            "Created in {}: {}. Keep this directory private, and back it up.",
            secrets.display(),
            created.join(", ")
        )?;
    }
    for certificate in &report.reissued {
        writeln!(out, "Reissued the certificate of {certificate}")?;
    }

    if !report.removed_files.is_empty() {
        writeln!(
            out,
            "Moved to {}, because the topology no longer uses them: {}",
            report.removed_dir.display(),
            EscapedLine(report.removed_files.join(", "))
        )?;
    }

    for bundle in &report.bundles {
        let change = match &bundle.change {
            Change::New => "new".to_owned(),
            Change::Files(names) => format!("changed ({})", names.join(", ")),
            Change::Unchanged => "unchanged".to_owned(),
        };
        writeln!(out, "{}: {change}", dir.join(&bundle.archive).display())?;
    }
    Ok(())
}

fn print_next_steps(out: &mut impl Write, report: &Report) -> io::Result<()> {
    let mut commands: Vec<(String, String)> = Vec::new();
    for bundle in report
        .bundles
        .iter()
        .filter(|bundle| bundle.change != Change::Unchanged)
    {
        // The nodes on one host share files, so one command must install them all.
        let hosts = describe_hosts(bundle);
        let node_command = commands
            .iter_mut()
            .find(|(other, command)| *other == hosts && command.starts_with("packetboat "));
        match (bundle.kind, node_command) {
            (BundleKind::Node { .. }, Some((_, command))) => *command += &format!(" {}", bundle.archive),
            _ => commands.push((hosts, install_command(bundle))),
        }
    }
    if let Some(width) = commands.iter().map(|(hosts, _)| hosts.len()).max() {
        writeln!(
            out,
            "\nTo install by hand, copy each new or changed bundle to its host, and run these as root, in this order:"
        )?;
        for (hosts, command) in commands {
            writeln!(out, "  {hosts:width$}  {command}")?;
        }
    }

    if let Some(script) = &report.rollout_script {
        writeln!(out, "\nTo check all hosts over SSH, and install what they lack, run:")?;
        writeln!(out, "  {}", ShellWord::from_program(script))?;
    }
    Ok(())
}

fn describe_hosts(bundle: &WrittenBundle) -> String {
    match bundle.kind {
        BundleKind::Prometheus => "the Prometheus host".to_owned(),
        _ if bundle.hosts.is_empty() => format!("the host of {}", bundle.archive.trim_end_matches(".tar")),
        _ => bundle.hosts.join(", "),
    }
}

fn install_command(WrittenBundle { archive, kind, .. }: &WrittenBundle) -> String {
    match kind {
        BundleKind::Node { .. } => format!("packetboat bundle install {archive}"),
        // The script unpacks the archive itself, so that no unpacked secrets are left behind.
        BundleKind::Broker | BundleKind::Prometheus => {
            format!("tar -xf {archive} install && ./install {archive}")
        }
    }
}
