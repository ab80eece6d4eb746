//! Builds the consumers of the model.

use super::Upstreams;
use super::admission::LinkUse;
use super::upstreams::{Dialling, links_of_ring};
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::fault_list::{Checked, by_ref};
use crate::check::read::tls::NodeTls;
use crate::check::read::{links, proxies, queues};
use crate::model::{Agent, Collect, Consumer, Encoding, Limits, Link, Pacing, Upstream};

impl<'c> Upstreams<'_, 'c> {
    /// Builds a consumer, and resolves the node that it drains.
    pub(crate) fn consumer(&self, draft: &ConsumerDraft<'c>) -> Checked<Consumer> {
        let listeners = by_ref(&draft.listeners)?;
        let tls = by_ref(&draft.tls)?;
        let dialling = Dialling {
            node: draft.name,
            host: by_ref(&draft.host)?.as_deref(),
            own: None,
            said: tls.as_ref().map(|tls| &tls.client),
            said_at: draft.section.get("tls").filter(|_| !listeners.has(|key| key.is_tls)),
            prefer_first: draft.prefer_first?,
        };
        let from_at = by_ref(&draft.from)?;
        let (from, mut broker) = self.drained(from_at, &dialling)?;
        let queue = self.fetched(draft.section.get("queue"), from, broker.is_agent);
        broker.proxy = proxies::read(&draft.section, &broker.endpoints)?;
        draft.credentials.clone()?.override_in(&mut broker, &draft.section)?;
        let queue = queue?;
        let queues = std::iter::once(&*queue);
        self.check_admission(from_at, draft.name, from, &broker, LinkUse::Subscribe, queues);
        Ok(Consumer {
            name: draft.name.to_owned(),
            host: draft.host.clone()?,
            from: from.to_owned(),
            broker,
            queue,
            database: draft.database.clone()?,
            rules: draft.rules.clone()?,
            pacing: draft.pacing?,
            listen: listeners.listen()?,
            tls: tls.as_ref().and_then(NodeTls::server),
            client_tls: tls.as_ref().map(|tls| tls.client.clone()).unwrap_or_default(),
        })
    }

    /// Builds the agent that does the work of a consumer with a ring. `None` for other consumers.
    pub(crate) fn ring_agent(
        &self,
        draft: &ConsumerDraft<'c>,
        consumer: &Consumer,
    ) -> Checked<Option<Agent>> {
        let Some((ring, spool)) = by_ref(&draft.ring)? else { return Ok(None) };
        let consumer = consumer.clone();
        if !queues::has(self.queues, &consumer.queue) {
            let message = "is no queue of the mesh, and a consumer with a ring needs a backlog for it";
            return Err(draft.section.at().fault_at("queue", message, "add it to `queues`"));
        }
        let link = Link {
            name: links::RING.to_owned(),
            to: Vec::new(),
            upstream: Upstream::Database(consumer.database),
            patterns: Vec::new(),
            ring: None,
            // Its own figures take the default queue.
            queues: self
                .all_carried
                .iter()
                .filter(|it| [self.queue, &consumer.queue].contains(&&*it.queue))
                .cloned()
                .collect(),
            encoding: Encoding::Plain,
            max_size_bytes: None,
            when_full: spool.settings.when_full,
            pacing: consumer.pacing,
            max_age: None,
            hold: None,
        };
        let pacing = Pacing { max_rate: None, ..consumer.pacing };
        let (from, upstream, queue) = (consumer.from, consumer.broker, consumer.queue);
        Ok(Some(Agent {
            name: consumer.name,
            region: None,
            host: consumer.host,
            listen: consumer.listen,
            tls: consumer.tls,
            client_tls: consumer.client_tls,
            limits: Limits::default(),
            users: Vec::new(),
            spool: spool.settings.clone(),
            forward: links_of_ring(&link, ring),
            collect: vec![Collect { name: from.clone(), from, upstream, queue, pacing }],
            poll: Vec::new(),
            serve: false,
            rules: consumer.rules,
            is_consumer: true,
        }))
    }
}
