//! The intermediate model that all parsers produce: a relay's listeners, and the steps that it applies to each metric.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;

use topology::model::{Aggregate, Rule, RuleAction};
use topology::names::escape_for_message;

use super::aggregate::{InputHandling, RelayAggregate, ResultRoute};
use super::condition::NameCondition;
use super::name_template::NameTemplate;
use super::target::RelayTarget;
use super::{RelayConfigLocation, RelayConversionDraft};

#[derive(Debug, Clone, Default)]
pub(super) struct ParsedRelayConfig {
    /// Distinguishes this relay from others in the same file.
    pub(super) instance: String,
    pub(super) listeners: Vec<RelayListener>,
    /// The addresses on which it accepts plaintext over UDP.
    pub(super) udp_addresses: Vec<(RelayConfigLocation, SocketAddr)>,
    /// A metric that no step sends is dropped.
    pub(super) steps: Vec<RelayRoutingStep>,
    /// The destinations of its self-metrics, if configured.
    pub(super) self_metrics_targets: Vec<Rc<RelayTarget>>,
    /// The program to query for the real relay's routing decisions.
    pub(super) installed_relay: Option<InstalledRelay>,
}

#[derive(Debug, Clone)]
pub(super) struct RelayListener {
    pub(super) location: RelayConfigLocation,
    /// Its key in `listen`.
    pub(super) key: &'static str,
    /// An IP address with a port, or a path.
    pub(super) address: String,
    /// The keys that it needs in `tls`.
    pub(super) tls_keys: Option<String>,
}

impl RelayListener {
    pub(super) fn new(location: &RelayConfigLocation, key: &'static str, address: impl ToString) -> Self {
        Self {
            location: location.clone(),
            key,
            address: address.to_string(),
            tls_keys: None,
        }
    }

    pub(super) fn socket_address(&self) -> Option<SocketAddr> {
        self.address.parse().ok()
    }
}

#[derive(Debug, Clone, PartialEq)]
pub(super) enum RelayRoutingStep {
    /// An aggregate, and its parsed form for `--verify`.
    Aggregate(Rc<RelayAggregate>, Rc<Aggregate>),
    /// A rule that renames metrics for later steps, as YAML keys and in parsed form.
    Rename(RelayConfigLocation, String, Vec<Rule>),
    /// Sends matching metrics to `targets`. If the step `stops`, later steps do not see those metrics, and it has at
    /// most one pattern that a name must match.
    Send {
        location: RelayConfigLocation,
        condition: NameCondition,
        targets: Vec<Rc<RelayTarget>>,
        stops: bool,
    },
}

impl RelayRoutingStep {
    /// Returns a step that sends the matching metrics to `targets`, which may be empty, and stops them.
    pub(super) fn final_send(condition: NameCondition, targets: Vec<Rc<RelayTarget>>) -> Self {
        Self::Send {
            location: RelayConfigLocation::default(),
            condition,
            targets,
            stops: true,
        }
    }

    pub(super) fn location(&self) -> &RelayConfigLocation {
        match self {
            Self::Aggregate(aggregate, _) => &aggregate.location,
            Self::Rename(location, ..) | Self::Send { location, .. } => location,
        }
    }

    /// Returns the targets that it sends metrics or results to.
    pub(super) fn targets(&self) -> &[Rc<RelayTarget>] {
        match self {
            Self::Send { targets, .. } => targets,
            Self::Aggregate(aggregate, _) => match &aggregate.route {
                ResultRoute::Targets(targets) => targets,
                ResultRoute::Routes | ResultRoute::AllSteps => &[],
            },
            Self::Rename(..) => &[],
        }
    }

    pub(super) fn aggregate(&self) -> Option<&RelayAggregate> {
        match self {
            Self::Aggregate(aggregate, _) => Some(aggregate),
            _ => None,
        }
    }

    /// Returns the rules of a rename step.
    pub(super) fn rules(&self) -> &[Rule] {
        match self {
            Self::Rename(_, _, rules) => rules,
            _ => &[],
        }
    }

    pub(super) fn is_clean_rule(&self) -> bool {
        matches!(self.rules(), [Rule { action: RuleAction::Clean(_), .. }])
    }

    /// Returns the template of a carbon-c-relay `rewrite`.
    pub(super) fn rewrite_template(&self) -> Option<NameTemplate> {
        NameTemplate::from_rule(self.rules().first()?)
    }

    pub(super) fn applies_to_results(&self, route: &ResultRoute) -> bool {
        match route {
            ResultRoute::AllSteps => true,
            ResultRoute::Targets(_) => self.is_clean_rule(),
            // Carbon sorts tags as part of routing.
            ResultRoute::Routes => {
                !self.targets().is_empty()
                    || matches!(self.rules(), [Rule { action: RuleAction::SortTags, .. }])
            }
        }
    }

    /// Returns the names that no later step sees.
    pub(super) fn stop_condition(&self) -> Option<&NameCondition> {
        match self {
            Self::Send { condition, stops: true, .. } => Some(condition),
            Self::Aggregate(aggregate, _) if aggregate.input_handling == InputHandling::Stop => {
                Some(&aggregate.condition)
            }
            _ => None,
        }
    }

    /// Whether no metric gets past it.
    pub(super) fn stops_all_metrics(&self) -> bool {
        matches!(self, Self::Send { condition, stops: true, .. } if condition.is_always_true())
    }
}

impl ParsedRelayConfig {
    pub(super) fn aggregates(&self) -> impl Iterator<Item = &RelayAggregate> {
        self.steps.iter().filter_map(RelayRoutingStep::aggregate)
    }

    /// Returns the rule with which it sanitizes names, if it does.
    pub(super) fn clean_rules(&self) -> &[Rule] {
        self.steps
            .iter()
            .find(|step| step.is_clean_rule())
            .map_or(&[], RelayRoutingStep::rules)
    }

    /// Returns the steps that the results of `aggregate` pass through, other than aggregates.
    pub(super) fn result_steps(&self, aggregate: &RelayAggregate) -> Vec<RelayRoutingStep> {
        let mut steps: Vec<_> = self
            .steps
            .iter()
            .filter(|step| step.applies_to_results(&aggregate.route) && step.aggregate().is_none())
            .cloned()
            .collect();
        if let ResultRoute::Targets(targets) = &aggregate.route {
            steps.push(RelayRoutingStep::final_send(NameCondition::default(), targets.clone()));
        }
        steps
    }

    /// Appends an aggregate, unless it is invalid or no metric would reach it.
    pub(super) fn add_aggregate_step(&mut self, draft: &mut RelayConversionDraft, aggregate: RelayAggregate) {
        if !self.ends_with_catch_all()
            && let Some(parsed) = aggregate.parse(draft)
        {
            self.steps
                .push(RelayRoutingStep::Aggregate(aggregate.into(), parsed.into()));
        }
    }

    /// Whether no metric would reach a further step.
    pub(super) fn ends_with_catch_all(&self) -> bool {
        self.steps.last().is_some_and(RelayRoutingStep::stops_all_metrics)
    }

    /// Appends a [`RelayRoutingStep::Send`], unless it has no effect or no metric would reach it.
    pub(super) fn add_send_step(
        &mut self,
        location: &RelayConfigLocation,
        condition: NameCondition,
        targets: Vec<Rc<RelayTarget>>,
        stops: bool,
    ) {
        let has_effect = stops || !targets.is_empty();
        if has_effect && !self.ends_with_catch_all() {
            self.steps
                .push(RelayRoutingStep::Send { location: location.clone(), condition, targets, stops });
        }
    }

    /// Sends all remaining metrics to `targets`.
    pub(super) fn add_catch_all_step(
        &mut self,
        location: &RelayConfigLocation,
        targets: Vec<Rc<RelayTarget>>,
    ) {
        let stops = true;
        self.add_send_step(location, NameCondition::default(), targets, stops);
    }

    /// Drops the matching metrics, with a step that stops them and has no targets.
    pub(super) fn add_drop_step(&mut self, location: &RelayConfigLocation, condition: NameCondition) {
        let stops = true;
        self.add_send_step(location, condition, Vec::new(), stops);
    }

    /// Adds the rule with these `keys`.
    pub(super) fn add_rename_step(
        &mut self,
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        keys: String,
    ) {
        if self.ends_with_catch_all() {
            return;
        }

        if let Some(agent) =
            draft.parse_trial_agent(location, "the new name", &format!("rules: [{{ {keys} }}]"))
        {
            self.steps
                .push(RelayRoutingStep::Rename(location.clone(), keys, agent.rules));
        }
    }

    /// Adds a listener for `key`, which may be `udp`. An empty `host` means all addresses, and port 0 disables it.
    pub(super) fn add_listener(
        &mut self,
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        key: &'static str,
        host: &str,
        port: &str,
    ) {
        let ip = match host.trim_matches(['[', ']']) {
            "" => Ok(IpAddr::from(Ipv4Addr::UNSPECIFIED)),
            "localhost" => Ok(Ipv4Addr::LOCALHOST.into()),
            host => host.parse(),
        };

        match (ip, port.parse::<u16>()) {
            (_, Ok(0)) => {}
            (Ok(ip), Ok(port)) if key == "udp" => {
                self.udp_addresses.push((location.clone(), (ip, port).into()))
            }
            (Ok(ip), Ok(port)) => {
                self.listeners
                    .push(RelayListener::new(location, key, SocketAddr::new(ip, port)))
            }
            _ => draft.note_untranslated(
                location,
                format!(
                    "`{}:{}` is not an IP address and port; correct it and convert again",
                    escape_for_message(host),
                    escape_for_message(port)
                ),
            ),
        }
    }

    /// Adds a note for relays that also accept IPv6 on an address such as `:2003`.
    pub(super) fn note_ipv4_only_listener(&self, draft: &mut RelayConversionDraft) {
        let wildcard_listener = self
            .listeners
            .iter()
            .find(|listener| listener.address.starts_with("0.0.0.0:"));
        if let Some(listener) = wildcard_listener {
            draft.note_for_review(
                &listener.location,
                "the relay may also accept IPv6 connections; if you have IPv6 senders, replace 0.0.0.0 \
                 with [::] in `listen`",
            );
        }
    }
}

/// The installed relay that `--verify` can query, with its configuration files.
#[derive(Debug, Clone)]
pub(crate) enum InstalledRelay {
    CRelay(PathBuf),
    Carbon { file: PathBuf, instance: String, rules_file: PathBuf },
}
