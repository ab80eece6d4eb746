//! Finds changes to link and poll settings whose effects are not apparent from the reload itself.

use std::collections::{HashMap, HashSet};

use super::change::Effect::{Drop, Note};
use super::change::{Changes, Effects, tighter};
use crate::model::{
    Acks, Action, Agent, Consumer, Database, Encoding, GraphiteConfirm, Mesh, Pacing, PollTarget, Ring, Rule,
    Ruling, ShardLink, Spread, StompUpstream, Upstream, try_rules,
};

const IN_CLEAR: &str = "no longer encrypts its connection";

pub(super) fn agent(effects: &mut Effects<'_>, before: &Agent, now: &Agent) {
    if (&before.otlp.names, &before.otlp.promoted) != (&now.otlp.names, &now.otlp.promoted) {
        effects.add(Note, "writes its OTLP metrics to different series");
    }
    let links: HashMap<_, _> = before.forward.iter().map(|link| (&link.name, link)).collect();
    for (old, new) in now.forward.iter().filter_map(|new| Some((links.get(&new.name)?, new))) {
        let mut notes = pacing(old.pacing, new.pacing);
        if new.ring.as_ref().is_none_or(|place| place.shard == 0) {
            let name = ShardLink::ring_of(&new.name).unwrap_or_else(|| new.name.clone());
            rules(effects, &format!("`{name}` "), &old.takes.rules, &new.takes.rules);
        }
        match (&old.upstream, &new.upstream) {
            (Upstream::Database(old), Upstream::Database(new)) => notes.extend(database(old, new)),
            (Upstream::Stomp(old_stomp), Upstream::Stomp(stomp)) => {
                let was_readable = old.encoding == Encoding::Plain || old_stomp.is_agent;
                let compresses = was_readable && new.encoding != Encoding::Plain && !stomp.is_agent;
                notes.push(when(compresses, "sends zstd, which only Packetboat consumers can read"));
                notes.push(encryption(old_stomp, stomp));
            }
            _ => {}
        }
        notes.iter().flatten().for_each(|note| effects.add(Note, format!("`{}` {note}", new.name)));
    }
    let collects: HashMap<_, _> = before.collect.iter().map(|collect| (&collect.name, collect)).collect();
    for (old, new) in now.collect.iter().filter_map(|new| Some((collects.get(&new.name)?, new))) {
        let mut notes = pacing(old.pacing, new.pacing);
        notes.push(encryption(&old.upstream, &new.upstream));
        notes.iter().flatten().for_each(|note| effects.add(Note, format!("`{}` {note}", new.name)));
    }
    polls(effects, before, now);
    rules(effects, "", &before.rules, &now.rules);
    if rings(before).any(|ring| !rings(now).any(|new| new.places_names_as(ring))) {
        let text = "changes its ring, so metrics move to other shards; let its backlog drain first, and move their \
                    files";
        effects.add(Note, text);
    }
}

/// Notes the brokers whose acknowledgement mode changes.
pub(super) fn acks(changes: &mut Changes, old: &Mesh, new: &Mesh) {
    for now in &new.brokers {
        let Some(before) = old.brokers.iter().find(|it| it.name == now.name) else { continue };
        let note = match [before, now].map(|it| it.acks == Some(Acks::EndToEnd)) {
            [false, true] => {
                "its users need access to the reply queues; test that with `packetboat topology check --node`"
            }
            [true, false] => "agents no longer resend the metrics that it loses",
            _ => continue,
        };
        changes.of(&now.name).add(Note, note);
    }
}

fn rings(agent: &Agent) -> impl Iterator<Item = &Ring> {
    agent.forward.iter().flat_map(|link| &link.ring).filter(|it| it.shard == 0).map(|it| &*it.ring)
}

pub(super) fn consumer(effects: &mut Effects<'_>, before: &Consumer, now: &Consumer) {
    let mut notes = pacing(before.pacing, now.pacing);
    notes.extend(database(&before.database, &now.database));
    notes.push(encryption(&before.broker, &now.broker));
    notes.into_iter().flatten().for_each(|note| effects.add(Note, note));
    rules(effects, "", &before.rules, &now.rules);
}

/// Compares the rules of a node or a link. `link` is the prefix for each message, and is empty for a node.
fn rules(effects: &mut Effects<'_>, link: &str, before: &[Rule], now: &[Rule]) {
    let [old, new] = [before, now].map(|rules| rules.iter().map(Rule::to_string).collect::<HashSet<_>>());
    // For example, removing a `keep` exposes its metrics to a later `drop`.
    let is_now_dropped = |rule: &Rule| {
        let name = rule.pattern.sample();
        let is_dropped = |rules| try_rules(rules, name.as_bytes()).0 == Ruling::Dropped;
        !is_dropped(before) && is_dropped(now)
    };
    let effect = |drops| if drops { Drop } else { Note };
    for rule in now.iter().filter(|rule| !old.contains(&rule.to_string())) {
        let effect = effect(rule.action == Action::Drop || is_now_dropped(rule));
        effects.add(effect, format!("{link}has the new rule `{rule}`"));
    }
    for rule in before.iter().filter(|rule| !new.contains(&rule.to_string())) {
        effects.add(effect(is_now_dropped(rule)), format!("{link}no longer has the rule `{rule}`"));
    }
    if old == new && before != now {
        effects.add(effect(now.iter().any(is_now_dropped)), format!("{link}reorders its rules"));
    }
}

fn polls(effects: &mut Effects<'_>, before: &Agent, now: &Agent) {
    let staying: HashMap<_, _> = now.poll.iter().map(|poll| (poll.target.to_string(), poll)).collect();
    for old in &before.poll {
        let note = match staying.get(&old.target.to_string()) {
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

fn has_same_series(before: &PollTarget, now: &PollTarget) -> bool {
    match (before, now) {
        (PollTarget::Prometheus(old), PollTarget::Prometheus(new)) => {
            (&old.name, &old.instance, &old.job) == (&new.name, &new.instance, &new.job)
        }
        _ => before == now,
    }
}

/// A note on a link, if it `applies`.
fn when(applies: bool, note: &str) -> Option<String> {
    applies.then(|| note.to_owned())
}

fn pacing(before: Pacing, now: Pacing) -> Vec<Option<String>> {
    let rate = tighter(before.max_rate, now.max_rate);
    vec![
        rate.map(|rate| format!("transfers at most {rate} metrics per second; any excess builds a backlog")),
        when(before.fresh_first && !now.fresh_first, "queues fresh metrics behind a backlog"),
    ]
}

fn encryption(before: &StompUpstream, now: &StompUpstream) -> Option<String> {
    when(before.tls.is_some() && now.tls.is_none(), IN_CLEAR)
}

fn database(before: &Database, now: &Database) -> Vec<Option<String>> {
    match (before, now) {
        (Database::Graphite(old), Database::Graphite(new)) => vec![
            when(
                old.confirm != new.confirm && new.confirm == GraphiteConfirm::Kernel,
                "uses a weaker acknowledgement; unread metrics are lost if Graphite crashes",
            ),
            when(
                [old.spread, new.spread].contains(&Spread::ByName)
                    && (old.spread, &old.endpoints) != (new.spread, &new.endpoints),
                "sends some metrics to a different Graphite server",
            ),
        ],
        (Database::Prometheus(old), Database::Prometheus(new)) => vec![
            when(old.labels != new.labels, "changes its `labels`, so its metrics start new series"),
            when(old.headers != new.headers, "changes its `headers`, which may select a different tenant"),
            when(old.url.is_tls && !new.url.is_tls, IN_CLEAR),
        ],
        _ => Vec::new(),
    }
}
