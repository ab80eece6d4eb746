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
    pub(super) fn new(at: &Place, key: &'static str, address: impl ToString) -> Self {
        Self { at: at.clone(), key, address: address.to_string(), tls: None }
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
        if let Self::Send { targets, .. } = self { targets } else { &[] }
    }

    /// Whether no metric gets past it.
    pub(super) fn is_last(&self) -> bool {
        matches!(self, Self::Send { when, stops: true, .. } if when.is_always())
    }
}

impl Relay {
    /// Creates a relay that receives only from a local aggregator. Also returns its listen address.
    pub(super) fn behind_aggregator(draft: &mut Draft, at: &Place, key: &'static str) -> (Self, String) {
        let address = format!("127.0.0.1:{}", draft.free_port(PORT_BEHIND_AGGREGATOR));
        (Self { listeners: vec![Listener::new(at, key, &address)], ..Self::default() }, address)
    }

    /// Whether no metric would reach a further step.
    pub(super) fn has_ended(&self) -> bool {
        self.steps.last().is_some_and(Step::is_last)
    }

    pub(super) fn send(&mut self, at: &Place, when: Condition, targets: Vec<Rc<Target>>, stops: bool) {
        if !self.has_ended() && (stops || !targets.is_empty()) {
            self.steps.push(Step::Send { at: at.clone(), when, targets, stops });
        }
    }

    pub(super) fn drop(&mut self, at: &Place, when: Condition) {
        self.send(at, when, Vec::new(), true);
    }

    /// Adds the rule with these `keys`.
    pub(super) fn change(&mut self, draft: &mut Draft, at: &Place, keys: String) {
        if !self.has_ended() {
            let agent = draft.trial(at, "the new name", &format!("rules: [{{ {keys} }}]"));
            self.steps.extend(agent.map(|agent| Step::Change(at.clone(), keys, agent.rules)));
        }
    }

    /// Adds a listener for `key`, which may be `udp`. An empty `host` means all addresses, and port 0 disables it.
    pub(super) fn listen(
        &mut self,
        draft: &mut Draft,
        at: &Place,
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
            (Ok(ip), Ok(port)) if key == "udp" => self.udp.push((at.clone(), (ip, port).into())),
            (Ok(ip), Ok(port)) => self.listeners.push(Listener::new(at, key, SocketAddr::new(ip, port))),
            _ => draft.missing(
                at,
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
        if let Some(listener) = self.listeners.iter().find(|it| it.address.starts_with("0.0.0.0:")) {
            draft.check(&listener.at, "the relay may also accept IPv6 connections; if you have IPv6 senders, replace 0.0.0.0 with [::] in `listen`");
        }
    }
}

/// The installed relay that `--verify` can query, with its configuration files.
#[derive(Debug, Clone)]
pub(crate) enum Program {
    CRelay(PathBuf),
    Carbon { file: PathBuf, instance: String, rules: PathBuf },
}
