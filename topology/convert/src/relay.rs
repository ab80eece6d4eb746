//! The intermediate model that all parsers produce: a relay's listeners, and the steps that it applies to each metric.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::rc::Rc;

use topology::model::Rule;
use topology::names::plain;

use super::condition::Condition;
use super::target::Target;
use super::{Draft, Place};

/// The first port tried for an agent behind an aggregator. It is far from all default Graphite ports.
const PORT_BEHIND_AGGREGATOR: u16 = 12003;

#[derive(Debug, Clone, Default)]
pub(super) struct Relay {
    /// Distinguishes this relay from others in the same file.
    pub(super) instance: String,
    pub(super) listeners: Vec<Listener>,
    /// The addresses on which it accepts plaintext over UDP.
    pub(super) udp: Vec<(Place, SocketAddr)>,
    /// A metric that no step sends is dropped.
    pub(super) steps: Vec<Step>,
    /// The destinations of its self-metrics, if configured.
    pub(super) figures: Vec<Rc<Target>>,
    /// The program to query for the real relay's routing decisions.
    pub(super) program: Option<Program>,
}

#[derive(Debug, Clone)]
pub(super) struct Listener {
    pub(super) at: Place,
    /// Its key in `listen`.
    pub(super) key: &'static str,
    /// An IP address with a port, or a path.
    pub(super) address: String,
    /// The keys that it needs in `tls`.
    pub(super) tls: Option<String>,
}

impl Listener {
    pub(super) fn new(location: &Place, key: &'static str, address: impl ToString) -> Self {
        Self { at: location.clone(), key, address: address.to_string(), tls: None }
    }

    pub(super) fn socket(&self) -> Option<SocketAddr> {
        self.address.parse().ok()
    }
}

#[derive(Debug, Clone)]
pub(super) enum Step {
    /// A rule that renames metrics for later steps, as YAML keys and in parsed form.
    Change(Place, String, Vec<Rule>),
    /// Sends matching metrics to `targets`. If the step `stops`, later steps do not see those metrics, and it has at
    /// most one pattern that a name must match.
    Send { at: Place, when: Condition, targets: Vec<Rc<Target>>, stops: bool },
}

impl Step {
    pub(super) fn targets(&self) -> &[Rc<Target>] {
        match self {
            Self::Send { targets, .. } => targets,
            Self::Change(..) => &[],
        }
    }

    /// Whether no metric gets past it.
    pub(super) fn is_last(&self) -> bool {
        matches!(self, Self::Send { when: condition, stops: true, .. } if condition.is_always())
    }
}

impl Relay {
    /// Creates a relay that receives only from a local aggregator. Also returns its listen address.
    pub(super) fn behind_aggregator(
        draft: &mut Draft,
        location: &Place,
        key: &'static str,
    ) -> (Self, String) {
        let address = format!("127.0.0.1:{}", draft.free_port(PORT_BEHIND_AGGREGATOR));
        let relay = Self { listeners: vec![Listener::new(location, key, &address)], ..Self::default() };
        (relay, address)
    }

    /// Whether no metric would reach a further step.
    pub(super) fn has_ended(&self) -> bool {
        self.steps.last().is_some_and(Step::is_last)
    }

    pub(super) fn send(
        &mut self,
        location: &Place,
        condition: Condition,
        targets: Vec<Rc<Target>>,
        stops: bool,
    ) {
        let has_effect = stops || !targets.is_empty();
        if has_effect && !self.has_ended() {
            self.steps.push(Step::Send { at: location.clone(), when: condition, targets, stops });
        }
    }

    pub(super) fn drop(&mut self, location: &Place, condition: Condition) {
        self.send(location, condition, Vec::new(), true);
    }

    /// Adds the rule with these `keys`.
    pub(super) fn change(&mut self, draft: &mut Draft, location: &Place, keys: String) {
        if self.has_ended() {
            return;
        }

        if let Some(agent) = draft.trial(location, "the new name", &format!("rules: [{{ {keys} }}]")) {
            self.steps.push(Step::Change(location.clone(), keys, agent.rules));
        }
    }

    /// Adds a listener for `key`, which may be `udp`. An empty `host` means all addresses, and port 0 disables it.
    pub(super) fn listen(
        &mut self,
        draft: &mut Draft,
        location: &Place,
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
            (Ok(ip), Ok(port)) if key == "udp" => self.udp.push((location.clone(), (ip, port).into())),
            (Ok(ip), Ok(port)) => {
                self.listeners.push(Listener::new(location, key, SocketAddr::new(ip, port)))
            }
            _ => draft.missing(
                location,
                format!(
                    "`{}:{}` is not an IP address and port; correct it and convert again",
                    plain(host),
                    plain(port)
                ),
            ),
        }
    }

    /// Adds a note for relays that also accept IPv6 on an address such as `:2003`.
    pub(super) fn note_ipv6(&self, draft: &mut Draft) {
        let wildcard_listener =
            self.listeners.iter().find(|listener| listener.address.starts_with("0.0.0.0:"));
        if let Some(listener) = wildcard_listener {
            draft.check(
                &listener.at,
                "the relay may also accept IPv6 connections; if you have IPv6 senders, replace 0.0.0.0 \
                 with [::] in `listen`",
            );
        }
    }
}

/// The installed relay that `--verify` can query, with its configuration files.
#[derive(Debug, Clone)]
pub(crate) enum Program {
    CRelay(PathBuf),
    Carbon { file: PathBuf, instance: String, rules: PathBuf },
}
