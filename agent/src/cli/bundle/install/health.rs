//! `packetboat bundle health`: tells the rollout script whether the nodes of this host work, before and after an upgrade.

use std::path::Path;
use std::time::Duration;

use ::topology::{Mesh, Topology};
use anyhow::{Result, anyhow, bail};
use forwarder::LinkState;
use status::NodeStatus;
use tokio::time::{Instant, sleep};

use super::local_nodes::{find_by_unit, is_packaged_example};
use super::output::report;
use super::units::{list_units, query_status, runs_this_release};
use crate::cli::DEFAULT_TOPOLOGY_FILE;
use crate::cli::local_node::node_dir;
use crate::cli::query::block_on;

/// Covers a link's longest backoff twice.
const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A node that crashes or is rejected at its first batch looks healthy for a moment.
const MIN_HEALTHY_POLLS: u32 = 5;

#[derive(Debug, clap::Args)]
pub(in crate::cli) struct HealthArguments {
    /// Wait until the nodes run this release, and stay healthy
    #[arg(long)]
    wait: bool,
    /// Accept links that are down
    #[arg(long)]
    ignore_connection_errors: bool,
}

impl HealthArguments {
    pub(in crate::cli) fn run(&self) -> Result<()> {
        let mesh = Topology::load(Path::new(DEFAULT_TOPOLOGY_FILE)).map_err(|errors| {
            anyhow!("this release rejects the installed topology, so its nodes would not start:\n{errors}")
        })?;
        if is_packaged_example(&mesh) {
            return Ok(());
        }
        if !self.wait {
            return self.check_nodes(&mesh);
        }

        block_on(self.wait_until_healthy(&mesh))??;
        report(format_args!("all enabled nodes are running {}", metrics::RELEASE));
        Ok(())
    }

    async fn wait_until_healthy(&self, mesh: &Mesh) -> Result<()> {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        let mut healthy_polls = 0;
        while healthy_polls < MIN_HEALTHY_POLLS {
            sleep(POLL_INTERVAL).await;
            match self.check_nodes(mesh) {
                Ok(()) => healthy_polls += 1,
                Err(error) if Instant::now() >= deadline => return Err(error),
                Err(_) => healthy_polls = 0,
            }
        }
        Ok(())
    }

    fn check_nodes(&self, mesh: &Mesh) -> Result<()> {
        for unit in list_units()? {
            let Some(node) = find_by_unit(mesh, &unit.name) else {
                continue;
            };
            let name = &unit.name;
            let Some(status) = query_status(&node_dir(node)) else {
                bail!("{name} is not running; see `journalctl -u {name}`");
            };

            if self.wait && !runs_this_release(&status) {
                bail!("{name} still runs {}; run: systemctl restart {name}", status.version);
            }
            if !self.ignore_connection_errors {
                ensure_links_work(&status)?;
            }
        }
        Ok(())
    }
}

fn ensure_links_work(status: &NodeStatus) -> Result<()> {
    for link in &status.links {
        if !matches!(link.state, LinkState::Up | LinkState::Paused) {
            let error = link.last_error.as_deref().unwrap_or("no error yet");
            bail!("the link {} of {} is {}: {error}", link.name, status.name, link.state);
        }
    }
    Ok(())
}
