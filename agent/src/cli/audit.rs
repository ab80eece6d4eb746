//! `packetboat audit`: checks that every batch in a mesh is accounted for, using each node's `/numbers.json` endpoint.

mod comparison;

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use clap::Args;
use comparison::{AuditFinding, AuditRecordsByNode, MeshAuditReconciler, origins_by_epoch};
use delivery::UnverifiedRange;
use serde::Serialize;
use spool::SeqRangeSet;
use status::losses::format_unverified_range;
use status::survey::fetch::NodeQueryTimeouts;
use tokio::time::Instant;
use topology::humanize::{format_count, format_thousands};
use topology::model::Mesh;

use crate::cli::escape::EscapedLine;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::{self, NodeQueryOptions, parse_timeout, parse_url_override};
use crate::cli::tls::TlsArguments;
use crate::cli::{CliError, DEFAULT_TOPOLOGY_FILE, load_topology, wrap};

/// Response timeout for a reachable agent, which has to read one row per stored batch.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long batches may take from a broker into a reader's records. Graphite can take several seconds to confirm them.
const TRANSIT_TIMEOUT: Duration = Duration::from_secs(15);
const TRANSIT_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of epochs per origin and finding in the text output.
const MAX_LISTED_EPOCHS: usize = 3;

#[derive(Debug, Args)]
pub(super) struct AuditArguments {
    /// The topology file
    #[arg(short, long, value_name = "FILE", default_value = DEFAULT_TOPOLOGY_FILE)]
    topology: PathBuf,
    /// Override a node's address, such as eu=127.0.0.1:9700 for an SSH tunnel
    #[arg(long, value_name = "AGENT=URL", value_parser = parse_url_override)]
    url: Vec<(String, String)>,
    /// Treat an agent as unreachable if it does not respond within this time
    #[arg(long, value_name = "DURATION", default_value = query::DEFAULT_QUERY_TIMEOUT, value_parser = parse_timeout)]
    timeout: Duration,
    #[command(flatten)]
    tls: TlsArguments,
    /// Print the findings as JSON, including all sequence numbers
    #[arg(long)]
    json: bool,
}

/// The whole result, as `--json` prints it.
#[derive(Debug, Serialize)]
struct AuditReport {
    findings: Vec<AuditFinding>,
    /// The origin of each epoch.
    origins: BTreeMap<String, String>,
    /// The error for each unreachable agent, by name.
    unreachable: BTreeMap<String, String>,
    /// The time ranges that no record covers, such as those of replaced spools.
    unverified: Vec<UnverifiedRange>,
}

/// A node's response from `/numbers.json`.
#[derive(serde::Deserialize)]
#[cfg_attr(test, derive(serde::Serialize))]
struct NodeAuditResponse {
    #[serde(flatten)]
    account: spool::AuditRecords,
    /// The ranges for which senders no longer have records.
    #[serde(default)]
    unverified: Vec<UnverifiedRange>,
}

pub(super) fn run(arguments: &AuditArguments) -> Result<(), CliError> {
    let mesh = load_topology(&arguments.topology)?;
    for (name, _) in &arguments.url {
        if mesh.consumer(name).is_err() {
            mesh.agent(name)
                .map_err(|error| CliError::no_such_node(&arguments.topology, &error))?;
        }
    }

    let timeouts = NodeQueryTimeouts { liveness: arguments.timeout, response: RESPONSE_TIMEOUT };
    let options = NodeQueryOptions { timeouts, url_overrides: &arguments.url, tls: &arguments.tls };

    // The first round shows what the agents have sent.
    let (consumers, mut nodes): (Vec<_>, _) = mesh
        .roster()
        .members
        .into_iter()
        .partition(|member| member.is_consumer);
    let (sender_records, mut unreachable) = options.query_all(&mesh, &nodes, "numbers.json")?;

    // The second round shows what their next hops have accepted.
    nodes.retain(|agent| sender_records.contains_key(&agent.name));
    nodes.extend(consumers);
    let (responses, errors) = options.query_all::<NodeAuditResponse>(&mesh, &nodes, "numbers.json")?;
    // An unreachable consumer is reported in the finding for the link that leads to it.
    unreachable.extend(
        errors
            .into_iter()
            .filter(|(name, _)| sender_records.contains_key(name)),
    );

    let unverified =
        UnverifiedRange::sort_and_dedup(responses.values().flat_map(|response| response.unverified.clone()));
    let mut receiver_records = responses
        .into_iter()
        .map(|(node, response)| (node, response.account))
        .collect();
    let findings = reconcile_after_transit(&mesh, &options, &sender_records, &mut receiver_records)?;
    let audit = AuditReport {
        findings,
        origins: origins_by_epoch(receiver_records.values()),
        unreachable,
        unverified,
    };

    if arguments.json {
        writeln!(PipeTolerantWriter(io::stdout()), "{}", serde_json::to_string_pretty(&audit)?)?;
    } else {
        audit.write_text(&mut PipeTolerantWriter(wrap::stdout()))?;
    }

    audit.ensure_passed()
}

/// Compares the records. A broker confirms a batch before its readers have it, so they are queried again until they
/// have recorded everything in `sender_records`, or until [`TRANSIT_TIMEOUT`].
fn reconcile_after_transit(
    mesh: &Mesh,
    options: &NodeQueryOptions<'_>,
    sender_records: &AuditRecordsByNode,
    receiver_records: &mut AuditRecordsByNode,
) -> Result<Vec<AuditFinding>, CliError> {
    let deadline = Instant::now() + TRANSIT_TIMEOUT;
    loop {
        let findings = MeshAuditReconciler::new(mesh, sender_records, receiver_records).findings();
        let mut readers = mesh.roster().members;
        readers.retain(|member| {
            findings
                .iter()
                .any(|finding| finding.awaited_readers.contains(&member.name))
        });
        if readers.is_empty() || Instant::now() >= deadline {
            return Ok(findings);
        }

        #[expect(clippy::disallowed_methods, reason = "the command polls outside a runtime")]
        std::thread::sleep(TRANSIT_POLL_INTERVAL);
        // A reader that stops responding keeps its previous records.
        let (newer_records, _errors) = options.query_all(mesh, &readers, "numbers.json")?;
        receiver_records.extend(newer_records);
    }
}

impl AuditReport {
    /// Prints one line per agent and per link, each followed by any sequence numbers that need investigating.
    fn write_text(&self, out: &mut impl Write) -> io::Result<()> {
        for AuditFinding { agent, to, summary, unexplained, not_provable, .. } in &self.findings {
            match to.as_deref() {
                None => writeln!(out, "{agent}: {summary}")?,
                Some("") => writeln!(out, "{agent} -> Graphite or a client: {summary}")?,
                Some(to) => writeln!(out, "{agent} -> {to}: {summary}")?,
            }
            self.write_sequence_numbers(out, "UNEXPLAINED", unexplained)?;
            self.write_sequence_numbers(out, "not provable", not_provable)?;
        }

        for (agent, error) in &self.unreachable {
            writeln!(out, "{agent}: cannot be reached: {error}")?;
        }

        for range in &self.unverified {
            let reason = range.describe();
            let period = format_unverified_range(range, "");
            writeln!(
                out,
                "{}: UNVERIFIED: {reason}, so metrics accepted {period} UTC may be missing",
                EscapedLine(&range.node)
            )?;
        }

        self.write_conclusion(out)
    }

    /// Prints that every batch is accounted for, or advice for the unexplained batches.
    fn write_conclusion(&self, out: &mut impl Write) -> io::Result<()> {
        if self.unexplained_batch_count() == 0 {
            let conclusion = if !self.unverified.is_empty() {
                "The remaining records account for every batch, but do not cover the unverified ranges."
            } else if self.unreachable.is_empty() {
                "No unexplained batches."
            } else {
                "No unexplained batches on the agents that responded."
            };
            return writeln!(out, "{conclusion}");
        }

        if self
            .findings
            .iter()
            .any(|finding| finding.to.is_none() && !finding.unexplained.is_empty())
        {
            writeln!(out, "{MISSING_FROM_SPOOL_ADVICE}")?;
        }
        if self
            .findings
            .iter()
            .any(|finding| finding.to.is_some() && !finding.unexplained.is_empty())
        {
            writeln!(out, "{MISSING_AT_NEXT_HOP_ADVICE}")?;
        }
        Ok(())
    }

    /// Prints one line per epoch, or one summary line for an origin with many epochs (after a spool loss, for example).
    fn write_sequence_numbers(
        &self,
        out: &mut impl Write,
        label: &str,
        numbers: &SeqRangeSet,
    ) -> io::Result<()> {
        let mut origins: BTreeMap<&str, Vec<_>> = BTreeMap::new();
        for (epoch, ranges) in numbers.epochs() {
            let origin = self.origins.get(epoch).map_or("unknown", String::as_str);
            origins.entry(origin).or_default().push((epoch, ranges));
        }

        for (origin, epochs) in origins {
            if epochs.len() > MAX_LISTED_EPOCHS {
                let batches = format_thousands(epochs.iter().map(|(_, ranges)| ranges.count()).sum());
                writeln!(
                    out,
                    "    {label}: origin {origin}, {batches} batches in {} epochs; use --json to list them",
                    epochs.len()
                )?;
                continue;
            }
            for (epoch, ranges) in epochs {
                writeln!(out, "    {label}: origin {origin}, epoch {epoch}, numbers {ranges}")?;
            }
        }
        Ok(())
    }

    fn unexplained_batch_count(&self) -> u64 {
        self.findings.iter().map(|finding| finding.unexplained.count()).sum()
    }

    /// Fails if any batch is unexplained or no agent responded.
    fn ensure_passed(&self) -> Result<(), CliError> {
        if self.findings.is_empty() {
            return Err(anyhow!("no agent can be reached").into());
        }

        match self.unexplained_batch_count() {
            0 => Ok(()),
            1 => Err(anyhow!("1 batch is unexplained").into()),
            count => Err(anyhow!("{} unexplained", format_count(count, "batch is", "batches are")).into()),
        }
    }
}

/// Advice for batches that are missing from a spool.
const MISSING_FROM_SPOOL_ADVICE: &str = "\
Batches are missing from a spool, with no record that they were sent or dropped. If the spool file was corrupt,
`packetboat outages` shows the loss. If it was edited or restored, an older copy may still contain them:
`packetboat spool export --numbers --dir COPY`.";
/// Advice for batches that a next hop confirmed but has no record of.
const MISSING_AT_NEXT_HOP_ADVICE: &str = "\
A next hop has confirmed batches that it has no record of. If its spool was deleted, replaced or restored, the metrics
queued there are lost, unless an older copy contains them: `packetboat spool export --numbers --dir COPY`. If one of
your own clients subscribes to the same queue as a collecting node, that client consumed them. If the next hop ran with
a topology that did not list this agent, it treated the agent as an ordinary producer and kept no record.";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_numbers_of_many_epochs_take_one_line() {
        let numbers = |epochs: u64| {
            (0..epochs)
                .map(|epoch| (epoch.to_string(), vec![(1, 7)]))
                .collect::<SeqRangeSet>()
        };
        let finding = |agent: &str, to: Option<&str>, unexplained| AuditFinding {
            agent: agent.to_owned(),
            to: to.map(str::to_owned),
            summary: "7 batches confirmed: 7 UNEXPLAINED".to_owned(),
            unexplained,
            ..AuditFinding::default()
        };
        let findings = vec![finding("us", Some("eu"), numbers(1)), finding("us", Some("hub"), numbers(4))];
        let origins = (0..4)
            .map(|epoch: u64| (epoch.to_string(), "us".to_owned()))
            .collect();
        let audit = AuditReport {
            findings,
            origins,
            unreachable: BTreeMap::new(),
            unverified: Vec::new(),
        };

        let mut output = Vec::new();
        audit.write_text(&mut output).unwrap();
        let output = String::from_utf8(output).unwrap();

        let expected = "us -> eu: 7 batches confirmed: 7 UNEXPLAINED
    UNEXPLAINED: origin us, epoch 0, numbers 1-7
us -> hub: 7 batches confirmed: 7 UNEXPLAINED
    UNEXPLAINED: origin us, 28 batches in 4 epochs; use --json to list them
A next hop has confirmed";
        assert!(output.starts_with(expected), "{output}");
        assert!(audit.ensure_passed().is_err());
    }

    #[test]
    fn sequence_numbers_keep_their_format() {
        test_support::formats::assert_round_trip::<super::NodeAuditResponse>("numbers");
    }
}
