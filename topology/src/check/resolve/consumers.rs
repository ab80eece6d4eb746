//! Builds the consumers of the model.

use super::Upstreams;
use super::admission::LinkUse;
use super::upstreams::links_of_ring;
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::{links, queues};
use crate::model::{Agent, Collect, Consumer, Link, Pacing, Upstream};

impl<'c> Upstreams<'_, 'c> {
    /// Completes a consumer with the node that it drains. `None` if a fault prevents that.
    pub(crate) fn consumer(&self, draft: &ConsumerDraft<'c>) -> Option<Consumer> {
        let from_at = draft.from.as_ref().ok()?;
        let from = links::node_name(from_at).ok()?;
        let broker = self.dial(&draft.node, &draft.dial, &draft.section, &[(from, from_at.clone())]);
        let queue = self.fetched(draft.section.get("queue"), from).ok()?;
        let broker = broker.ok()?;
        self.check_admission(
            from_at,
            draft.node.name,
            from,
            &broker,
            LinkUse::Subscribe,
            [&*queue].into_iter(),
        );
        Some(Consumer { from: from.to_owned(), broker, queue, ..draft.model.clone()? })
    }

    /// Builds the agent that does the work of a consumer with a ring. `None` for other consumers.
    pub(crate) fn ring_agent(&self, draft: &ConsumerDraft<'c>, consumer: &Consumer) -> Option<Agent> {
        let (ring, spool) = draft.ring.as_ref()?;
        let Consumer { name, host, from, broker, queue, database, rules, pacing, listen, tls, client_tls } =
            consumer.clone();
        if !queues::has(self.queues, &queue) {
            let message = "is no queue of the mesh, and a consumer with a ring needs a backlog for it";
            draft.section.at().fault_at("queue", message, "add it to `queues`");
        }
        let link = Link {
            name: links::RING.to_owned(),
            upstream: Upstream::Database(database),
            // Its own figures take the default queue.
            queues: self
                .all_carried
                .iter()
                .filter(|it| [self.queue, &queue].contains(&&*it.queue))
                .cloned()
                .collect(),
            when_full: spool.settings.when_full,
            pacing,
            ..Link::default()
        };
        let pacing = Pacing { max_rate: None, ..pacing };
        Some(Agent {
            name,
            host,
            listen,
            tls,
            client_tls,
            spool: spool.settings.clone(),
            forward: links_of_ring(&link, ring),
            collect: vec![Collect { name: from.clone(), from, upstream: broker, queue, pacing }],
            rules,
            is_consumer: true,
            ..Agent::default()
        })
    }
}
