//! Finds the settings of links and polls whose change has an effect that the reload itself does not show.

use std::collections::{HashMap, HashSet};

use super::limits::tighter;
use super::{Changes, Effect};
use crate::model::{
    Action, Agent, Consumer, Database, Encoding, GraphiteConfirm, Pacing, PollTarget, Rule, Ruling,
    StompUpstream, Upstream, try_rules,
};

impl Changes {
    pub(super) fn agent_settings(&mut self, before: &Agent, now: &Agent) {
        let links: HashMap<_, _> = before.forward.iter().map(|link| (&link.name, link)).collect();
        for (old, new) in now.forward.iter().filter_map(|new| Some((links.get(&new.name)?, new))) {
            let of_upstream = match (&old.upstream, &new.upstream) {
                (Upstream::Database(old), Upstream::Database(new)) => database(old, new),
                (Upstream::Stomp(old_stomp), Upstream::Stomp(stomp)) => {
                    let was_readable = old.encoding == Encoding::Plain || old_stomp.is_agent;
                    let compresses = was_readable && new.encoding != Encoding::Plain && !stomp.is_agent;
                    let note = compresses.then_some("sends zstd, which only Packetboat's consumers can read");
                    note.into_iter().chain(encryption(old_stomp, stomp)).collect()
                }
                _ => Vec::new(),
            };
            self.notes(&now.name, &format!("`{}` ", new.name), [old.pacing, new.pacing], of_upstream);
        }
        let collects: HashMap<_, _> = before.collect.iter().map(|collect| (&collect.name, collect)).collect();
        for (old, new) in now.collect.iter().filter_map(|new| Some((collects.get(&new.name)?, new))) {
            let notes = encryption(&old.upstream, &new.upstream);
            self.notes(&now.name, &format!("`{}` ", new.name), [old.pacing, new.pacing], notes);
        }
        self.polls(before, now);
        self.rules(&now.name, &before.rules, &now.rules);
        let rings = |agent: &Agent| -> Vec<_> {
            agent
                .forward
                .iter()
                .filter_map(|link| Some(link.ring.clone().filter(|it| it.store == 0)?.ring))
                .collect()
        };
        if rings(before).iter().any(|ring| !rings(now).iter().any(|new| new.places_names_as(ring))) {
            let text = "has another ring, so names move to other stores; let its backlog drain first, and move their files";
            self.add(Effect::Note, &now.name, text);
        }
    }

    fn rules(&mut self, node: &str, before: &[Rule], now: &[Rule]) {
        let (old, new): (HashSet<_>, HashSet<_>) =
            (before.iter().map(Rule::to_string).collect(), now.iter().map(Rule::to_string).collect());
        // A `keep` that goes, for example, lets a later `drop` take its metrics.
        let is_now_dropped = |rule: &Rule| {
            let name = rule.pattern.sample();
            matches!(
                [before, now].map(|rules| try_rules(rules, name.as_bytes()).0),
                [Ruling::Passed(_), Ruling::Dropped]
            )
        };
        let effect = |drops| if drops { Effect::Drop } else { Effect::Note };
        for rule in now.iter().filter(|rule| !old.contains(&rule.to_string())) {
            let effect = effect(rule.action == Action::Drop || is_now_dropped(rule));
            self.add(effect, node, format!("has the new rule `{rule}`"));
        }
        for rule in before.iter().filter(|rule| !new.contains(&rule.to_string())) {
            self.add(effect(is_now_dropped(rule)), node, format!("no longer has the rule `{rule}`"));
        }
        if old == new && before != now {
            self.add(effect(now.iter().any(is_now_dropped)), node, "has its rules in another order");
        }
    }

    pub(super) fn consumer_settings(&mut self, before: &Consumer, now: &Consumer) {
        let notes = database(&before.database, &now.database)
            .into_iter()
            .chain(encryption(&before.broker, &now.broker));
        self.notes(&now.name, "", [before.pacing, now.pacing], notes);
        self.rules(&now.name, &before.rules, &now.rules);
    }

    fn notes(
        &mut self,
        node: &str,
        link: &str,
        [old, new]: [Pacing; 2],
        more: impl IntoIterator<Item = &'static str>,
    ) {
        let rate = tighter(old.max_rate, new.max_rate)
            .map(|rate| format!("moves at most {rate} metrics a second; if more come, they pile up"));
        let order =
            (old.fresh_first && !new.fresh_first).then_some("lets fresh metrics wait behind a backlog");
        for note in rate.into_iter().chain(order.into_iter().chain(more).map(str::to_owned)) {
            self.add(Effect::Note, node, format!("{link}{note}"));
        }
    }

    fn polls(&mut self, before: &Agent, now: &Agent) {
        let staying: HashMap<_, _> = now.poll.iter().map(|poll| (poll.target.to_string(), poll)).collect();
        for old in &before.poll {
            let target = old.target.to_string();
            let note = match staying.get(&target) {
                None => "end",
                Some(new) if !has_same_series(&old.target, &new.target) => "get other names or units",
                Some(new) if new.every > old.every => {
                    "come less often; a database with a finer step shows gaps"
                }
                Some(_) => continue,
            };
            self.add(
                Effect::Note,
                &now.name,
                format!("the metrics of the {} {target} {note}", old.target.kind()),
            );
        }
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

const IN_CLEAR: &str = "no longer encrypts its connection";

fn encryption(before: &StompUpstream, now: &StompUpstream) -> Option<&'static str> {
    (before.tls.is_some() && now.tls.is_none()).then_some(IN_CLEAR)
}

fn database(before: &Database, now: &Database) -> Vec<&'static str> {
    let notes = match (before, now) {
        (Database::Graphite(old), Database::Graphite(new)) => vec![(
            old.confirm != new.confirm && new.confirm == GraphiteConfirm::Kernel,
            "takes a weaker receipt; a Graphite that dies loses what it has not read",
        )],
        (Database::Prometheus(old), Database::Prometheus(new)) => vec![
            (old.labels != new.labels, "has other `labels`, so its metrics begin new series"),
            (old.headers != new.headers, "has other `headers`, which may name another tenant"),
            (old.url.is_tls && !new.url.is_tls, IN_CLEAR),
        ],
        _ => Vec::new(),
    };
    notes.into_iter().filter_map(|(applies, note)| applies.then_some(note)).collect()
}
