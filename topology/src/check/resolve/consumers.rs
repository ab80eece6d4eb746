//! Builds the consumers of the model.

use super::Upstreams;
use super::admission::LinkUse;
use super::upstreams::Dialling;
use crate::check::read::consumers::ConsumerDraft;
use crate::check::read::fault_list::{Checked, by_ref};
use crate::check::read::listeners::Listener;
use crate::check::read::tls::NodeTls;
use crate::model::Consumer;

impl<'c> Upstreams<'_, 'c> {
    /// Builds a consumer, and resolves the node that it drains.
    pub(crate) fn consumer(&self, draft: &ConsumerDraft<'c>) -> Checked<Consumer> {
        let listeners = by_ref(&draft.listeners)?;
        let addr = |listener: &Checked<Option<Listener<'c>>>| {
            Ok(by_ref(listener)?.as_ref().map(|listener| listener.addr))
        };
        let tls = by_ref(&draft.tls)?;
        let dialling = Dialling {
            node: draft.name,
            host: by_ref(&draft.host)?.as_deref(),
            own: None,
            said: tls.as_ref().map(|tls| &tls.client),
            said_at: draft.section.get("tls").filter(|_| !listeners.has_https()),
            prefer_first: draft.prefer_first?,
        };
        let from_at = by_ref(&draft.from)?;
        let (from, mut broker) = self.drained(from_at, &dialling)?;
        let queue = self.fetched(draft.section.get("queue"), from, broker.is_agent);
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
            pacing: draft.pacing?,
            http: addr(&listeners.http)?,
            https: addr(&listeners.https)?,
            tls: tls.as_ref().and_then(NodeTls::server),
            client_tls: tls.as_ref().map(|tls| tls.client.clone()).unwrap_or_default(),
        })
    }
}
