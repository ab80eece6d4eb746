//! Finds changes to link and poll settings whose effects are not apparent from the reload itself.
//!
//! Functions that compare either a node or one of its links take a message `prefix`. It names the link, and is empty
//! for a node.

use std::collections::{HashMap, HashSet};

use super::change::TopologyChangeEffect::{Filter, Note, Refuse};
use super::change::{NodeChangeRecorder, PlannedChanges, tightened_limit};
use crate::model::{
    Agent, BrokerAckMode, BrokerLogins, Consumer, DatabaseUpstream, GraphiteConfirmMode, HashRing, Link,
    LinkEncoding, LinkPacing, LoadBalancing, Mesh, MeshGraph, PollTarget, Rule, RuleAction, RuleOutcome,
    ShardLinkName, StompUpstream, Upstream, apply_rules_uncompiled,
};

const TLS_REMOVED_NOTE: &str = "no longer encrypts its connection";

pub(super) fn report_agent_setting_changes(effects: &mut NodeChangeRecorder<'_>, old: &Agent, new: &Agent) {
    if old.otlp.names != new.otlp.names || old.otlp.promoted != new.otlp.promoted {
        effects.add(Note, "writes its OTLP metrics to different series");
    }

    if !new.prefixes.includes(&old.prefixes) {
        let prefixes = new.prefixes.as_slice().join("*, ");
        effects.add(
            Refuse,
            format!("accepts only {prefixes}*; other names become dead letters, also from its backlog"),
        );
    }

    let old_links: HashMap<_, _> = old.forward.iter().map(|link| (&link.name, link)).collect();
    for new_link in &new.forward {
        if let Some(old_link) = old_links.get(&new_link.name) {
            report_link_changes(effects, old_link, new_link);
        }
    }

    let old_collects: HashMap<_, _> = old.collect.iter().map(|collect| (&collect.name, collect)).collect();
    for new_collect in &new.collect {
        if let Some(old_collect) = old_collects.get(&new_collect.name) {
            let prefix = format!("`{}` ", new_collect.name);
            report_stricter_pacing(effects, &prefix, old_collect.pacing, new_collect.pacing);
            report_removed_tls(effects, &prefix, &old_collect.upstream, &new_collect.upstream);
        }
    }

    report_disrupted_polls(effects, old, new);
    report_rule_changes(effects, "", &old.rules, &new.rules);

    let is_preserved = |old_ring| hash_rings(new).any(|new_ring| new_ring.has_same_placement(old_ring));
    if !hash_rings(old).all(is_preserved) {
        let text = "changes its ring, so metrics move to other shards; let its backlog drain first, and move their \
                    files";
        effects.add(Note, text);
    }
}

fn report_link_changes(effects: &mut NodeChangeRecorder<'_>, old: &Link, new: &Link) {
    // The links of a ring share their rules, so report them only for the first shard.
    if new.ring.as_ref().is_none_or(|position| position.shard == 0) {
        let name = ShardLinkName::ring_backlog_name(&new.name).unwrap_or_else(|| new.name.clone());
        report_rule_changes(effects, &format!("`{name}` "), &old.filter.rules, &new.filter.rules);
    }

    let prefix = format!("`{}` ", new.name);
    report_stricter_pacing(effects, &prefix, old.pacing, new.pacing);
    if let Some(bits_per_second) =
        tightened_limit(old.catch_up_bits_per_second(), new.catch_up_bits_per_second())
    {
        add_note(effects, &prefix, &format!("limits its catch-up to {} kbit/s", bits_per_second / 1000));
    }

    match (&old.upstream, &new.upstream) {
        (Upstream::Database(old_database), Upstream::Database(new_database)) => {
            report_database_changes(effects, &prefix, old_database, new_database);
        }
        (Upstream::Stomp(old_stomp), Upstream::Stomp(new_stomp)) => {
            let was_readable = old.encoding == LinkEncoding::Plain || old_stomp.is_agent;
            let is_readable = new.encoding == LinkEncoding::Plain || new_stomp.is_agent;
            if was_readable && !is_readable {
                add_note(
                    effects,
                    &prefix,
                    "sends compressed messages, which only Packetboat consumers can read",
                );
            }
            report_removed_tls(effects, &prefix, old_stomp, new_stomp);
        }
        _ => {}
    }
}

/// Notes the brokers whose acknowledgement mode changes.
pub(super) fn report_ack_mode_changes(changes: &mut PlannedChanges, old: &Mesh, new: &Mesh) {
    for new_broker in &new.brokers {
        let Some(old_broker) = old.brokers.iter().find(|broker| broker.name == new_broker.name) else {
            continue;
        };

        if old_broker.acks == new_broker.acks {
            continue;
        }
        let was_end_to_end = old_broker.acks == Some(BrokerAckMode::EndToEnd);
        let is_end_to_end = new_broker.acks == Some(BrokerAckMode::EndToEnd);

        // Without end-to-end acknowledgements, an agent does not resend what a consumer with the other topology rejects.
        if was_end_to_end != is_end_to_end && old_broker.verifies_senders != new_broker.verifies_senders {
            let advice = if is_end_to_end {
                "apply `acks: end-to-end` on all nodes first, and then add `verify_senders`"
            } else {
                "remove `verify_senders` on all nodes first, and then change `acks`"
            };
            let description =
                format!("consumers would reject the metrics of agents with the other topology; {advice}");
            changes.for_node(&new_broker.name).add(Refuse, description);
        }

        let note = match new_broker.acks {
            Some(BrokerAckMode::EndToEnd) => {
                "its users need access to the reply queues and the private queue; test that with `packetboat topology check --node`"
            }
            Some(BrokerAckMode::Broker) => "agents no longer resend the metrics that it loses",
            None => {
                "agents use end-to-end acknowledgements on the private queue, and its receipts on the named queue"
            }
        };
        changes.for_node(&new_broker.name).add(Note, note);
    }
}

/// Reports the brokers whose readers start or stop checking logins.
pub(super) fn report_verification_changes(
    changes: &mut PlannedChanges,
    old: &MeshGraph<'_>,
    new: &MeshGraph<'_>,
) {
    let mut old_logins = old.verified_logins();
    for (broker, logins) in new.verified_logins() {
        let mut effects = changes.for_node(&broker);
        let previous = old_logins.remove(&broker);
        if !old.mesh().brokers.iter().any(|old_broker| old_broker.name == broker) {
            continue;
        }

        if previous.is_none() {
            effects.add(
                Note,
                "verifies senders; an agent's metrics wait in its spool until it has this topology too",
            );
        }
        if let Some(previous) = &previous {
            report_removed_origins(&mut effects, previous, &logins);
        }
        if logins.has_prefixes() && !previous.is_some_and(|logins| logins.has_prefixes()) {
            effects.add(Refuse, "other programs that publish to it must now send the `user-id` header");
        }
    }

    for broker in old_logins.keys() {
        changes.for_node(broker).add(Note, "no longer verifies senders");
    }
}

/// Reports the relays that lose the prefixes of a site, whose metrics may still be in their backlog.
fn report_removed_origins(effects: &mut NodeChangeRecorder<'_>, old: &BrokerLogins, new: &BrokerLogins) {
    for (login, scope) in &new.scopes {
        if let Some(old_scope) = old.scopes.get(login)
            && let Some(origin) = old_scope.origins.difference(&scope.origins).next()
            && !scope.prefixes.includes(&old_scope.prefixes)
        {
            effects.add(Refuse, format!(
                "the login `{login}` may no longer use the names of {origin}; first wait until its agent has delivered the backlog of {origin}"
            ));
        }
    }
}

fn hash_rings(agent: &Agent) -> impl Iterator<Item = &HashRing> {
    agent
        .forward
        .iter()
        .filter_map(|link| link.ring.as_ref())
        .filter(|position| position.shard == 0)
        .map(|position| &*position.ring)
}

pub(super) fn report_consumer_setting_changes(
    effects: &mut NodeChangeRecorder<'_>,
    old: &Consumer,
    new: &Consumer,
) {
    report_stricter_pacing(effects, "", old.pacing, new.pacing);
    report_database_changes(effects, "", &old.database, &new.database);
    report_removed_tls(effects, "", &old.broker, &new.broker);
    report_rule_changes(effects, "", &old.rules, &new.rules);
}

/// Compares the rules of a node or a link.
fn report_rule_changes(effects: &mut NodeChangeRecorder<'_>, prefix: &str, old: &[Rule], new: &[Rule]) {
    let old_texts: HashSet<_> = old.iter().map(Rule::to_string).collect();
    let new_texts: HashSet<_> = new.iter().map(Rule::to_string).collect();

    // For example, removing a `keep` exposes its metrics to a later `drop`.
    let is_newly_dropped = |rule: &Rule| {
        let name = rule.pattern.example_name();
        !is_dropped_by(old, &name) && is_dropped_by(new, &name)
    };

    for rule in new.iter().filter(|rule| !old_texts.contains(&rule.to_string())) {
        let effect = if rule.action == RuleAction::Drop || is_newly_dropped(rule) {
            Filter
        } else {
            Note
        };
        effects.add(effect, format!("{prefix}has the new rule `{rule}`"));
    }

    for rule in old.iter().filter(|rule| !new_texts.contains(&rule.to_string())) {
        let effect = if is_newly_dropped(rule) { Filter } else { Note };
        effects.add(effect, format!("{prefix}no longer has the rule `{rule}`"));
    }

    if old_texts == new_texts && old != new {
        let effect = if new.iter().any(is_newly_dropped) { Filter } else { Note };
        effects.add(effect, format!("{prefix}reorders its rules"));
    }
}

fn is_dropped_by(rules: &[Rule], name: &str) -> bool {
    let (outcome, _) = apply_rules_uncompiled(rules, name.as_bytes());
    outcome == RuleOutcome::Dropped
}

fn report_disrupted_polls(effects: &mut NodeChangeRecorder<'_>, old_agent: &Agent, new_agent: &Agent) {
    let new_polls: HashMap<_, _> = new_agent
        .poll
        .iter()
        .map(|poll| (poll.target.to_string(), poll))
        .collect();

    for old in &old_agent.poll {
        let note = match new_polls.get(&old.target.to_string()) {
            None => "stop",
            Some(new) if !has_same_series(&old.target, &new.target) => "get different names or units",
            Some(new) if new.every > old.every => {
                "are polled less often; a database with a finer resolution will \
                show gaps"
            }
            Some(_) => continue,
        };
        effects.add(Note, format!("the metrics of the {} {} {note}", old.target.kind_name(), old.target));
    }
}

fn has_same_series(old: &PollTarget, new: &PollTarget) -> bool {
    match (old, new) {
        (PollTarget::Prometheus(old), PollTarget::Prometheus(new)) => {
            old.name == new.name && old.instance == new.instance && old.job == new.job
        }
        (PollTarget::Munin { name, rate, .. }, PollTarget::Munin { name: new_name, rate: new_rate, .. }) => {
            (name, rate) == (new_name, new_rate)
        }
        _ => false,
    }
}

fn add_note(effects: &mut NodeChangeRecorder<'_>, prefix: &str, note: &str) {
    effects.add(Note, format!("{prefix}{note}"));
}

fn report_stricter_pacing(
    effects: &mut NodeChangeRecorder<'_>,
    prefix: &str,
    old: LinkPacing,
    new: LinkPacing,
) {
    if let Some(rate) = tightened_limit(old.max_rate, new.max_rate) {
        let note = format!("transfers at most {rate} metrics per second; any excess builds a backlog");
        add_note(effects, prefix, &note);
    }
    if old.fresh_first && !new.fresh_first {
        add_note(effects, prefix, "queues fresh metrics behind a backlog");
    }
}

fn report_removed_tls(
    effects: &mut NodeChangeRecorder<'_>,
    prefix: &str,
    old: &StompUpstream,
    new: &StompUpstream,
) {
    if old.tls.is_some() && new.tls.is_none() {
        add_note(effects, prefix, TLS_REMOVED_NOTE);
    }
}

fn report_database_changes(
    effects: &mut NodeChangeRecorder<'_>,
    prefix: &str,
    old: &DatabaseUpstream,
    new: &DatabaseUpstream,
) {
    match (old, new) {
        (DatabaseUpstream::Graphite(old), DatabaseUpstream::Graphite(new)) => {
            if old.confirm != new.confirm && new.confirm == GraphiteConfirmMode::Kernel {
                let note = "uses a weaker acknowledgement; unread metrics are lost if Graphite crashes";
                add_note(effects, prefix, note);
            }

            let is_spread_by_name =
                old.spread == LoadBalancing::ByName || new.spread == LoadBalancing::ByName;
            if is_spread_by_name && (old.spread != new.spread || old.endpoints != new.endpoints) {
                add_note(effects, prefix, "sends some metrics to a different Graphite server");
            }
        }
        (DatabaseUpstream::Prometheus(old), DatabaseUpstream::Prometheus(new)) => {
            if old.labels != new.labels {
                add_note(effects, prefix, "changes its `labels`, so its metrics start new series");
            }
            if old.headers != new.headers {
                add_note(effects, prefix, "changes its `headers`, which may select a different tenant");
            }
            if old.url.is_tls && !new.url.is_tls {
                add_note(effects, prefix, TLS_REMOVED_NOTE);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_that_would_make_consumers_reject_metrics_are_refused() {
        let verified = "mesh: m
brokers: { mq: { urls: [stomp://mq], acks: end-to-end, verify_senders: true } }
agents:
  hub: { host: hub, prefixes: hub., open: true, listen: { stomp: 0.0.0.0:1 }, forward: { to: mq, login: h, passcode_file: /p } }
  dmz: { host: dmz, prefixes: dmz., forward: hub }";
        let unverified = verified.replace(", acks: end-to-end, verify_senders: true", "");
        let without_dmz = verified.rsplit_once('\n').unwrap().0;

        for (old, new, advice) in [
            (&*unverified, verified, "apply `acks: end-to-end` on all nodes first"),
            (verified, &*unverified, "remove `verify_senders` on all nodes first"),
            (verified, without_dmz, "delivered the backlog of dmz"),
        ] {
            let [old, new] = [old, new].map(|text| crate::Topology::parse(text).unwrap());
            let changes = crate::plan::plan_changes(&old, &new);
            assert!(
                changes
                    .iter()
                    .any(|change| change.effect == Refuse && change.description.contains(advice)),
                "{changes:?}"
            );
        }
    }
}
