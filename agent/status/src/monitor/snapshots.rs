//! Gathers the state of all components in one [`NodeStatus`], from which `/metrics` and `/status.json` are rendered.

use std::collections::BTreeMap;
use std::time::Duration;

use access::clients::client_errors::{ClientErrorKind, ClientErrorView, ForbiddenSender};
use access::clients::send_pattern::AnomalousProducer;
use bytes::Bytes;
use delivery::{CarbonDropStatus, ContactBreakCause, MAX_TIME_IN_CACHE, UnverifiedRange};
use forwarder::{ClockReading, TimeRange, WallTime};
use metrics::REVISION;
use pipeline::ingest::most_matched_rules;
use spool::{ReadConsistency, Spool, SpoolReport};

use super::{NodeMonitor, StatusRenderError};
use crate::estimates::{estimate_spools, find_silent_feeds};
use crate::gauges::NodeGauges;
use crate::inputs::InputActivityView;
use crate::next_hop::NextHopCertificate;
use crate::{IncompleteTopologyReload, NodeStatus, OutageView, SpoolForecastView, problems};

/// The estimated start of carbon's drops varies by up to this much between polls.
const DROP_START_TOLERANCE: Duration = Duration::from_secs(60);
/// Rejected producers may take this long to reconnect.
const PRODUCER_RECONNECT_GRACE_PERIOD: Duration = Duration::from_secs(5 * 60);

/// The result of a survey is outdated after this time.
const MAX_SURVEY_AGE: Duration = Duration::from_secs(60);

/// Maximum number of clients in each list of the status, and in the gauges.
const MAX_LISTED_CLIENTS: usize = 100;

impl NodeMonitor {
    /// All metrics in the Prometheus text format.
    pub async fn render_metrics(&self) -> Result<Bytes, StatusRenderError> {
        let mut status = self.collect_status(ReadConsistency::Exact).await?;
        status.anomalous_producers.truncate(MAX_LISTED_CLIENTS);

        let forecast = self.lock_state().forecast.clone();
        let gauges = NodeGauges {
            status: &status,
            forecast: &forecast,
            clients: &self.0.clients,
            inputs_with_expected_silence: self.inputs_with_expected_silence(),
        };

        self.0.persistent_metrics.update(&gauges);
        let registry = gauges.build_registry()?;
        Ok(self.0.intake.metrics().encode_text_with(&registry)?.into())
    }

    /// The node's full status, including its problems.
    pub async fn read_status(&self, consistency: ReadConsistency) -> Result<NodeStatus, StatusRenderError> {
        let mut status = self.collect_status(consistency).await?;
        status.rules = most_matched_rules(status.rules);

        status.problems = problems::diagnose_node(&status);
        status.consequences = status
            .problems
            .extract_if(.., |problem| problem.caused_by.is_some())
            .collect();

        // The problems have counted all clients.
        status.anomalous_producers.truncate(MAX_LISTED_CLIENTS);
        for clients in [&mut status.client_errors, &mut status.otlp_collisions] {
            if clients.len() > MAX_LISTED_CLIENTS {
                clients.sort_by_key(|client| std::cmp::Reverse(client.last_ms));
                clients.truncate(MAX_LISTED_CLIENTS);
            }
        }
        Ok(status)
    }

    /// The status without problems, and with lists of any length.
    async fn collect_status(&self, consistency: ReadConsistency) -> Result<NodeStatus, StatusRenderError> {
        let read = |spool: &mut Spool| {
            let report = spool.report()?;
            let losses = spool.losses(WallTime::MIN)?;
            let outages = spool.outages()?;
            Ok((report, losses, outages, spool.dir().to_owned()))
        };
        let (mut spool, losses, outages, spool_dir) =
            self.0.spool.read_with_consistency(consistency, read).await?;

        // The result of a drain depends on these metrics, so it cannot wait for the next watermark update.
        let mut evictions = Vec::new();
        if self.is_draining() {
            evictions = self.0.spool.read(|spool| spool.unverified_metrics()).await?;
        }

        let now = self.read_clock_and_adjust_report(&mut spool);
        let node = self.components().node.clone();
        let forecast = SpoolForecastView::new(&self.lock_state().forecast, &spool, now);
        let links = self
            .link_views(now.wall)
            .into_iter()
            .map(|link| link.with_outage_history(&spool, &forecast, &outages, now.wall))
            .collect();

        let stale_topology = self.incomplete_reload(now);
        let topology = self.lock_state().topology.as_ref().map(|file| file.view(now));

        let mut clients = self.0.intake.client_errors().current_errors();
        let input_anomalies = clients
            .extract_if(.., |client| {
                matches!(
                    client.kind,
                    ClientErrorKind::Timestamps | ClientErrorKind::Loop | ClientErrorKind::Repetitions
                )
            })
            .collect();
        let (otlp_collisions, client_errors): (Vec<_>, Vec<_>) = clients
            .into_iter()
            .partition(|client| client.kind == ClientErrorKind::Collisions);
        let login_owners = self.login_owners(&client_errors, &spool);
        let replay_state = self.0.delivery.replays();
        let gaps = self.lock_state().sites.gaps();
        let is_drain_announced = self.lock_state().is_drain_announced;
        let memory_file_system = self.lock_state().memory_file_system;

        self.update_peers(now);
        let peers = self.lock_state().peers.views(now);
        let peer_health = self.lock_state().peers.health_reports(now.steady());

        let mut snapshot = self.watermark_snapshot(now);
        let evicted_ranges = evictions
            .into_iter()
            .map(|metrics| UnverifiedRange::from_evicted_metrics(&node.name, metrics));
        snapshot.unverified = UnverifiedRange::sort_and_dedup(evicted_ranges.chain(snapshot.unverified));

        let watermarks = self.rate_sites(&snapshot, &spool, now);
        let (site_backlogs, spool_backlog) = self.site_backlogs(&snapshot, &spool, now.wall);
        let estimates = estimate_spools(find_silent_feeds(&snapshot, now.wall), &watermarks, &peers);

        Ok(NodeStatus {
            mesh: node.mesh,
            name: node.name,
            kind: node.kind,
            systemd_unit: node.systemd_unit,
            verifying_brokers: self.0.peers.verifying_brokers(),
            login_owners,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            revision: Some(REVISION.to_owned()),
            now_ms: now.wall,
            problems: Vec::new(),
            consequences: Vec::new(),
            links,
            forecast,
            outages: OutageView::attribute_losses(outages, &losses),
            losses,
            watermarks,
            site_backlogs,
            spool_backlog,
            estimates,
            unverified: snapshot.unverified,
            records: self.0.delivery.stored_records(),
            origin_clocks: snapshot.origin_clocks,
            duplicate_agents: snapshot.duplicate_agents,
            spool_created_ms: snapshot.spool_created_at,
            gaps,
            downtimes: snapshot.downtimes,
            database_restarts: replay_state.restarts,
            replays: replay_state.replays,
            replay_reach: self.0.delivery.replay_reach(),
            carbon: self.unrepaired_carbon_drops(),
            short_replay_windows: self.0.delivery.short_replay_windows(),
            acks: self.0.delivery.acks(),
            peers,
            peer_health,
            lost_nodes: self.recently_lost_nodes(now),
            topology,
            inputs: self.input_views(now),
            clocks: self.0.peers.clocks().prune_and_list_clocks(now),
            producers: self.0.intake.producers().top_producers(now.steady()),
            nan_producers: self.0.intake.producers().nan_producers(now),
            anomalous_producers: self.anomalous_producers(now),
            series: self.0.intake.cardinality().view(),
            rules: self.0.intake.rule_and_aggregate_counts(),
            aggregation: self.0.intake.aggregation_view(),
            draining_since_ms: self.components().draining_since_ms,
            is_drain_unannounced: self.is_draining() && !is_drain_announced,
            stale_topology,
            locked_out_users: self.components().users.users_with_unusable_hash_file(),
            certificates: self.0.intake.metrics().certificates(),
            next_hop_certificates: NextHopCertificate::for_endpoints(
                self.components().tls_endpoints(),
                now.wall,
            ),
            client_errors,
            otlp_collisions,
            input_anomalies,
            memory_file_system,
            rule_collision: self.0.intake.rules().collisions().recent_collision(),
            spool_dir,
            spool,
        })
    }

    /// The agents whose logins have exceeded their permissions. A login that several agents share has no owner.
    fn login_owners(&self, errors: &[ClientErrorView], spool: &SpoolReport) -> BTreeMap<String, String> {
        let mut logins: Vec<_> = errors.iter().filter_map(|error| error.login.as_deref()).collect();
        if let Some(lines) = &spool.forbidden_lines {
            logins.extend(ForbiddenSender::parse(&lines.sender).map(|sender| sender.login));
        }

        let mut owners = BTreeMap::new();
        for login in logins {
            if let Some(agent) = self.0.peers.owner_of_login(login) {
                owners.insert(login.to_owned(), agent);
            }
        }
        owners
    }

    /// carbon's drops and counter gaps, except those that a replay has repaired.
    fn unrepaired_carbon_drops(&self) -> Vec<CarbonDropStatus> {
        let delivery = &self.0.delivery;
        let replays = delivery.replays();
        let is_accounted_for = |first, last: WallTime| {
            replays.accounts_for_drops(TimeRange { first, last: last - DROP_START_TOLERANCE })
        };

        let is_repairing_new_series = replays.is_repairing_new_series(self.0.clock.now());

        let mut servers = delivery.recent_carbon_drops();
        for server in &mut servers {
            server.drops.retain_mut(|drops| match drops.unreplayed_cause() {
                Some(ContactBreakCause::LatePointsDiscarded) => {
                    // A competing consumer may have requested the same replay.
                    drops.may_be_duplicates =
                        drops.count <= 2 * replays.metrics_replayed_during(drops.range());
                    true
                }
                None if drops.cause() == Some(ContactBreakCause::CreatesThrottled)
                    && is_repairing_new_series =>
                {
                    false
                }
                None if is_accounted_for(drops.first_ms + MAX_TIME_IN_CACHE, drops.last_ms) => false,
                _ => !delivery.was_replayed_manually(drops.first_ms + DROP_START_TOLERANCE, drops.last_ms),
            });
            server.gap.take_if(|gap| {
                is_accounted_for(gap.first_ms, gap.last_ms)
                    || delivery.was_replayed_manually(gap.first_ms - MAX_TIME_IN_CACHE, gap.last_ms)
            });
        }
        servers
    }

    fn recently_lost_nodes(&self, now: ClockReading) -> BTreeMap<String, WallTime> {
        match &self.lock_state().lost_nodes {
            Some((nodes, surveyed_at)) if now.steady().since(*surveyed_at) < MAX_SURVEY_AGE => nodes.clone(),
            _ => BTreeMap::new(),
        }
    }

    /// The last reload, if it did not fully apply the topology file.
    fn incomplete_reload(&self, now: ClockReading) -> Option<IncompleteTopologyReload> {
        let (mut reload, reloaded_at) = self.lock_state().stale_topology.clone()?;
        reload.since_ms = now.to_wall(reloaded_at);
        Some(reload)
    }

    /// Whether the agent rejected metrics recently enough to explain why producers are silent.
    fn was_ingest_blocked_recently(&self, now: ClockReading) -> bool {
        self.lock_state()
            .last_rejected_at
            .is_some_and(|rejected_at| now.steady().since(rejected_at) < PRODUCER_RECONNECT_GRACE_PERIOD)
    }

    fn anomalous_producers(&self, now: ClockReading) -> Vec<AnomalousProducer> {
        let mut producers = self.0.intake.producers().anomalous_producers(now);
        if self.was_ingest_blocked_recently(now) {
            // Only skewed timestamps are still unexplained.
            producers.retain(|producer| !producer.has_stopped());
        }
        producers
    }

    /// The names of the inputs whose clients are all expected to stop.
    fn inputs_with_expected_silence(&self) -> Vec<&'static str> {
        let inputs: Vec<_> = self.lock_state().inputs.last_arrival_times().collect();
        inputs
            .into_iter()
            .filter(|&(input, received_at)| {
                self.0
                    .intake
                    .producers()
                    .are_clients_expected_to_stop(input, received_at)
            })
            .map(|(input, _)| input.as_str())
            .collect()
    }

    fn input_views(&self, now: ClockReading) -> Vec<InputActivityView> {
        let has_rejected_metrics = self.was_ingest_blocked_recently(now);
        let stopped_inputs = self.inputs_with_expected_silence();

        let mut inputs = self.lock_state().inputs.views(now);
        for input in &mut inputs {
            if has_rejected_metrics || stopped_inputs.contains(&input.name.as_str()) {
                input.is_quiet = false;
            }
        }
        inputs
    }
}
