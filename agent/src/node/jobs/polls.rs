//! Starts the polls of munin-nodes and Prometheus exporters.

use std::path::Path;
use std::sync::Arc;

use access::clients::budget::ResourceBudget;
use inputs::poll::munin::{MuninHistoryPositions, MuninMetricNameOwners, MuninNode, MuninSettings};
use inputs::poll::progress::PollProgressFile;
use inputs::poll::prometheus::ExporterScraper;
use inputs::poll::{self, PollIngestContext, Pollable, TargetPoller};
use line::{InputKind, LineSenderIdentity};
use topology::model::{PollSettings, PollTarget};

use super::JobStartContext;
use crate::node::context::NodeContext;
use crate::node::task_group::TaskGroup;

/// The state that all polls share.
pub(super) struct SharedPollerResources {
    munin_positions: MuninHistoryPositions,
    claimed_names: MuninMetricNameOwners,
    memory_budget: ResourceBudget,
}

impl SharedPollerResources {
    pub(super) async fn load(spool_dir: &Path) -> Self {
        Self {
            munin_positions: MuninHistoryPositions::load(spool_dir),
            claimed_names: MuninMetricNameOwners::default(),
            memory_budget: ResourceBudget::new(poll::MEMORY_BUDGET_BYTES),
        }
    }

    pub(super) fn start_poll(
        &self,
        poll: &PollSettings,
        context: &mut JobStartContext<'_>,
        tasks: &mut TaskGroup,
    ) {
        // Time out early enough that a slow response cannot delay the next poll.
        let poll_timeout = poll.every / 10 * 9;

        match poll.target.clone() {
            PollTarget::Munin { node, name, rate, fallback_host } => {
                let settings = MuninSettings {
                    name_template: name,
                    converts_to_rates: rate,
                    fallback_host,
                    timeout: poll_timeout,
                };
                let node =
                    MuninNode::new(node, settings, self.munin_positions.clone(), self.claimed_names.clone());
                self.spawn_poller(node, InputKind::Munin, poll, context, tasks);
            }
            PollTarget::Prometheus(exporter) => self.spawn_poller(
                ExporterScraper::new(exporter, poll_timeout),
                InputKind::Prometheus,
                poll,
                context,
                tasks,
            ),
        }

        context.polls_started += 1;
    }

    fn spawn_poller(
        &self,
        client: impl Pollable + Sync + 'static,
        input: InputKind,
        poll: &PollSettings,
        context: &JobStartContext<'_>,
        tasks: &mut TaskGroup,
    ) {
        let NodeContext { clock, metrics, intake, .. } = context.node.clone();
        let target = poll.target.to_string();
        let sender = LineSenderIdentity { input, peer: target.as_str().into() };
        let client_errors = intake.client_errors();
        let poll_context = PollIngestContext {
            intake,
            sender,
            clock,
            memory: self.memory_budget.clone(),
            progress: PollProgressFile::new(&context.setup.spool.dir, &target),
            commit_lock: Default::default(),
        };

        let poller = TargetPoller {
            target,
            interval: poll.every,
            client,
            context: Arc::new(poll_context),
            client_errors,
            metrics,
        };
        tasks.spawn(format!("poll {}", poll.target), |stop| poller.run(context.polls_started, stop));
    }
}
