//! The intermediate model that all parsers produce: a relay's listeners, and the steps that it applies to each metric.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;

use topology::model::Rule;
use topology::names::escape_for_message;

use super::condition::NameCondition;
use super::target::RelayTarget;
use super::{RelayConfigLocation, RelayConversionDraft};

/// The first port tried for an agent behind an aggregator. It is far from all default Graphite ports.
const PORT_BEHIND_AGGREGATOR: u16 = 12003;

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

#[derive(Debug, Clone)]
pub(super) enum RelayRoutingStep {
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
    pub(super) fn targets(&self) -> &[Rc<RelayTarget>] {
        match self {
            Self::Send { targets, .. } => targets,
            Self::Rename(..) => &[],
        }
    }

    /// Whether no metric gets past it.
    pub(super) fn stops_all_metrics(&self) -> bool {
        matches!(self, Self::Send { condition, stops: true, .. } if condition.is_always_true())
    }
}

impl ParsedRelayConfig {
    /// Reserves a free loopback port in `draft`, and returns a model that listens there, together with that address.
    ///
    /// Packetboat does not aggregate, so a relay that does must keep running. The agent goes between it and Graphite,
    /// and the operator points the relay at the returned address. `key` selects the protocol, such as `pickle`. The
    /// model has no steps yet.
    pub(super) fn with_reserved_loopback_port(
        draft: &mut RelayConversionDraft,
        location: &RelayConfigLocation,
        key: &'static str,
    ) -> (Self, String) {
        let address = format!("127.0.0.1:{}", draft.reserve_free_port(PORT_BEHIND_AGGREGATOR));
        let relay = Self {
            listeners: vec![RelayListener::new(location, key, &address)],
            ..Self::default()
        };
        (relay, address)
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
