//! Finds changes to link and poll settings whose effects are not apparent from the reload itself.
//!
//! Functions that compare either a node or one of its links take a message `prefix`. It names the link, and is empty
//! for a node.

use std::collections::{HashMap, HashSet};

use super::change::Effect::{Drop, Note};
use super::change::{Changes, Effects, tighter};
use crate::model::{
    Acks, Action, Agent, Consumer, Database, Encoding, GraphiteConfirm, Link, Mesh, Pacing, PollTarget, Ring,
    Rule, Ruling, ShardLink, Spread, StompUpstream, Upstream, try_rules,
};

const IN_CLEAR: &str = "no longer encrypts its connection";

pub(super) fn agent(effects: &mut Effects<'_>, old: &Agent, new: &Agent) {
    if old.otlp.names != new.otlp.names || old.otlp.promoted != new.otlp.promoted {
        effects.add(Note, "writes its OTLP metrics to different series");
    }

    let old_links: HashMap<_, _> = old.forward.iter().map(|link| (&link.name, link)).collect();
    for new_link in &new.forward {
        if let Some(old_link) = old_links.get(&new_link.name) {
            compare_link(effects, old_link, new_link);
        }
    }

    let old_collects: HashMap<_, _> = old.collect.iter().map(|collect| (&collect.name, collect)).collect();
    for new_collect in &new.collect {
        if let Some(old_collect) = old_collects.get(&new_collect.name) {
            let prefix = format!("`{}` ", new_collect.name);
            pacing(effects, &prefix, old_collect.pacing, new_collect.pacing);
            encryption(effects, &prefix, &old_collect.upstream, &new_collect.upstream);
        }
    }

    polls(effects, old, new);
    rules(effects, "", &old.rules, &new.rules);

    let is_preserved = |old_ring| rings(new).any(|new_ring| new_ring.places_names_as(old_ring));
    if !rings(old).all(is_preserved) {
        let text = "changes its ring, so metrics move to other shards; let its backlog drain first, and move their \
                    files";
        effects.add(Note, text);
    }
}

fn compare_link(effects: &mut Effects<'_>, old: &Link, new: &Link) {
    // The links of a ring share their rules, so report them only for the first shard.
    if new.ring.as_ref().is_none_or(|position| position.shard == 0) {
        let name = ShardLink::ring_of(&new.name).unwrap_or_else(|| new.name.clone());
        rules(effects, &format!("`{name}` "), &old.takes.rules, &new.takes.rules);
    }

    let prefix = format!("`{}` ", new.name);
    pacing(effects, &prefix, old.pacing, new.pacing);

    match (&old.upstream, &new.upstream) {
        (Upstream::Database(old_database), Upstream::Database(new_database)) => {
            database(effects, &prefix, old_database, new_database);
        }
        (Upstream::Stomp(old_stomp), Upstream::Stomp(new_stomp)) => {
            let was_readable = old.encoding == Encoding::Plain || old_stomp.is_agent;
            let is_readable = new.encoding == Encoding::Plain || new_stomp.is_agent;
            if was_readable && !is_readable {
                add_note(effects, &prefix, "sends zstd, which only Packetboat consumers can read");
            }
            encryption(effects, &prefix, old_stomp, new_stomp);
        }
        _ => {}
    }
}

/// Notes the brokers whose acknowledgement mode changes.
pub(super) fn acks(changes: &mut Changes, old: &Mesh, new: &Mesh) {
    for new_broker in &new.brokers {
        let Some(old_broker) = old.brokers.iter().find(|broker| broker.name == new_broker.name) else {
            continue;
        };

        let was_end_to_end = old_broker.acks == Some(Acks::EndToEnd);
        let is_end_to_end = new_broker.acks == Some(Acks::EndToEnd);
        if was_end_to_end == is_end_to_end {
            continue;
        }

        let note = if is_end_to_end {
            "its users need access to the reply queues; test that with `packetboat topology check --node`"
        } else {
            "agents no longer resend the metrics that it loses"
        };
        changes.of(&new_broker.name).add(Note, note);
    }
}

fn rings(agent: &Agent) -> impl Iterator<Item = &Ring> {
    agent
        .forward
        .iter()
        .filter_map(|link| link.ring.as_ref())
        .filter(|position| position.shard == 0)
        .map(|position| &*position.ring)
}

pub(super) fn consumer(effects: &mut Effects<'_>, old: &Consumer, new: &Consumer) {
    pacing(effects, "", old.pacing, new.pacing);
    database(effects, "", &old.database, &new.database);
    encryption(effects, "", &old.broker, &new.broker);
    rules(effects, "", &old.rules, &new.rules);
}

/// Compares the rules of a node or a link.
fn rules(effects: &mut Effects<'_>, prefix: &str, old: &[Rule], new: &[Rule]) {
    let old_texts: HashSet<_> = old.iter().map(Rule::to_string).collect();
    let new_texts: HashSet<_> = new.iter().map(Rule::to_string).collect();

    // For example, removing a `keep` exposes its metrics to a later `drop`.
    let is_newly_dropped = |rule: &Rule| {
        let name = rule.pattern.sample();
        !is_dropped_by(old, &name) && is_dropped_by(new, &name)
    };

    for rule in new.iter().filter(|rule| !old_texts.contains(&rule.to_string())) {
        let effect = if rule.action == Action::Drop || is_newly_dropped(rule) { Drop } else { Note };
        effects.add(effect, format!("{prefix}has the new rule `{rule}`"));
    }

    for rule in old.iter().filter(|rule| !new_texts.contains(&rule.to_string())) {
        let effect = if is_newly_dropped(rule) { Drop } else { Note };
        effects.add(effect, format!("{prefix}no longer has the rule `{rule}`"));
    }

    if old_texts == new_texts && old != new {
        let effect = if new.iter().any(is_newly_dropped) { Drop } else { Note };
        effects.add(effect, format!("{prefix}reorders its rules"));
    }
}

fn is_dropped_by(rules: &[Rule], name: &str) -> bool {
    let (outcome, _) = try_rules(rules, name.as_bytes());
    outcome == Ruling::Dropped
}

fn polls(effects: &mut Effects<'_>, old_agent: &Agent, new_agent: &Agent) {
    let new_polls: HashMap<_, _> =
        new_agent.poll.iter().map(|poll| (poll.target.to_string(), poll)).collect();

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
        effects.add(Note, format!("the metrics of the {} {} {note}", old.target.kind(), old.target));
    }
}

fn has_same_series(old: &PollTarget, new: &PollTarget) -> bool {
    match (old, new) {
        (PollTarget::Prometheus(old), PollTarget::Prometheus(new)) => {
            old.name == new.name && old.instance == new.instance && old.job == new.job
        }
        _ => old == new,
    }
}

fn add_note(effects: &mut Effects<'_>, prefix: &str, note: &str) {
    effects.add(Note, format!("{prefix}{note}"));
}

fn pacing(effects: &mut Effects<'_>, prefix: &str, old: Pacing, new: Pacing) {
    if let Some(rate) = tighter(old.max_rate, new.max_rate) {
        let note = format!("transfers at most {rate} metrics per second; any excess builds a backlog");
        add_note(effects, prefix, &note);
    }
    if old.fresh_first && !new.fresh_first {
        add_note(effects, prefix, "queues fresh metrics behind a backlog");
    }
}

fn encryption(effects: &mut Effects<'_>, prefix: &str, old: &StompUpstream, new: &StompUpstream) {
    if old.tls.is_some() && new.tls.is_none() {
        add_note(effects, prefix, IN_CLEAR);
    }
}

fn database(effects: &mut Effects<'_>, prefix: &str, old: &Database, new: &Database) {
    match (old, new) {
        (Database::Graphite(old), Database::Graphite(new)) => {
            if old.confirm != new.confirm && new.confirm == GraphiteConfirm::Kernel {
                let note = "uses a weaker acknowledgement; unread metrics are lost if Graphite crashes";
                add_note(effects, prefix, note);
            }

            let is_spread_by_name = old.spread == Spread::ByName || new.spread == Spread::ByName;
            if is_spread_by_name && (old.spread != new.spread || old.endpoints != new.endpoints) {
                add_note(effects, prefix, "sends some metrics to a different Graphite server");
            }
        }
        (Database::Prometheus(old), Database::Prometheus(new)) => {
            if old.labels != new.labels {
                add_note(effects, prefix, "changes its `labels`, so its metrics start new series");
            }
            if old.headers != new.headers {
                add_note(effects, prefix, "changes its `headers`, which may select a different tenant");
            }
            if old.url.is_tls && !new.url.is_tls {
                add_note(effects, prefix, IN_CLEAR);
            }
        }
        _ => {}
    }
}
