//! `packetboat topology targets`: generates scrape targets for Prometheus file-based service discovery.

use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::PathBuf;

use ::topology::Mesh;
use ::topology::model::{HttpUrl, MeshGraph};
use ::topology::targets::{ScrapeTargetOptions, UnscrapableReason, parse_node_url};
use anyhow::{Context, bail};
use bundle::prometheus::ScrapeTargetGroup;
use clap::Args;

use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::topology::{TopologyFileArguments, file};
use crate::cli::{CliError, load_topology, query, wrap};

#[derive(Debug, Args)]
pub(in crate::cli) struct ScrapeTargetsArguments {
    #[command(flatten)]
    topology: TopologyFileArguments,
    /// Write the targets to this file atomically, instead of to standard output
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The `host` that Prometheus runs on, so that its loopback listeners are included; use `localhost` for nodes
    /// without a `host`
    #[arg(long, value_name = "HOST")]
    on: Option<String>,
    /// Override a node's address, such as eu=127.0.0.1:9700; repeat for a consumer that runs on several hosts
    #[arg(long, value_name = "NODE=URL", value_parser = parse_node_url_override)]
    url: Vec<(String, HttpUrl)>,
    /// Exclude these nodes, for example because they are behind a firewall
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    except: Vec<String>,
    /// Use `https` for nodes that have both `http` and `https` listeners
    #[arg(long)]
    prefer_tls: bool,
}

fn parse_node_url_override(text: &str) -> Result<(String, HttpUrl), String> {
    let (node, url) = query::parse_url_override(text)?;
    Ok((node, parse_node_url(&url)?))
}

pub(super) fn run(arguments: &ScrapeTargetsArguments) -> Result<(), CliError> {
    let mesh = load_topology(arguments.topology.path())?;
    for name in arguments.url.iter().map(|(name, _)| name).chain(&arguments.except) {
        mesh.node(name)
            .map_err(|error| CliError::no_such_node(arguments.topology.path(), &error))?;
    }

    let text = serde_json::to_string_pretty(&build_target_groups(&mesh, arguments)?)? + "\n";
    match &arguments.output {
        Some(output) => file::replace_atomically(output, &text)
            .with_context(|| format!("cannot write {}", output.display()))?,
        None => io::stdout().write_all(text.as_bytes())?,
    }
    Ok(())
}

/// Builds the target list, and reports skipped nodes on standard error.
fn build_target_groups<'m>(
    mesh: &'m Mesh,
    arguments: &ScrapeTargetsArguments,
) -> anyhow::Result<Vec<ScrapeTargetGroup<'m>>> {
    let scraper = ScrapeTargetOptions {
        host: arguments.on.as_deref(),
        prefers_tls: arguments.prefer_tls,
    };
    let reporting_peers = reporting_peers_by_agent(mesh);
    let mut groups = Vec::new();
    let mut owners = BTreeMap::new();

    for target in &mesh.scrape_targets(scraper) {
        if arguments.except.iter().any(|name| name == target.name) {
            continue;
        }

        let overrides = arguments.url.iter().filter(|(name, _)| name == target.name);
        let mut urls: Vec<&HttpUrl> = overrides.map(|(_, url)| url).collect();
        if urls.is_empty() {
            match &target.url {
                Ok(url) => urls.push(url),
                Err(reason) => {
                    let reporting_peer = reporting_peers.get(target.name).copied();
                    writeln!(
                        PipeTolerantWriter(wrap::stderr()),
                        "{}",
                        format_skipped_node(target.name, *reason, reporting_peer)
                    )?;
                }
            }
        }

        for url in urls {
            // The alerts identify nodes by address.
            if let Some(other) = owners.insert(url.endpoint.to_string(), target.name) {
                let name = target.name;
                let address = &url.endpoint;
                bail!("`{other}` and `{name}` have the same address, {address}; give each its own --url");
            }
            groups.push(ScrapeTargetGroup::new(mesh, target, url));
        }
    }

    anyhow::ensure!(!groups.is_empty(), "no node is reachable from Prometheus, so no targets were written");
    Ok(groups)
}

/// Maps each agent to a peer that reports its backlog and detects when it goes silent.
fn reporting_peers_by_agent(mesh: &Mesh) -> BTreeMap<String, &str> {
    let paths = MeshGraph::from_mesh(mesh);
    let mut reporting_peers = BTreeMap::new();
    for agent in &mesh.agents {
        for sender in paths.sending_peers(&agent.name) {
            if sender.sends_self_metrics {
                reporting_peers.insert(sender.name, &*agent.name);
            }
        }
    }
    reporting_peers
}

fn format_skipped_node(name: &str, reason: UnscrapableReason, reporting_peer: Option<&str>) -> String {
    let explanation = match reason {
        UnscrapableReason::NoListener => "it has no `listen.http` or `listen.https`; add one",
        UnscrapableReason::Loopback => {
            "it listens on loopback only; bind it to 0.0.0.0, or use --on if Prometheus runs on its host"
        }
        UnscrapableReason::NoHost => "it has no `host`; add one, or use --url",
    };

    let mut message = format!("skipped `{name}`: {explanation}");
    if let Some(peer) = reporting_peer {
        message += &format!(". The metrics of `{peer}` show its backlog and whether it is reporting");
    }
    message
}
