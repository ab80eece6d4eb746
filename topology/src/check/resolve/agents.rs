//! Builds the agents of the model.

use super::Upstreams;
use crate::check::read::agents::AgentDraft;
use crate::check::read::fault_list::{Checked, by_ref};
use crate::check::read::listeners::Listener;
use crate::check::read::tls::NodeTls;
use crate::model::{Agent, Listen};

impl<'c> Upstreams<'_, 'c> {
    /// Builds an agent, and resolves its links.
    pub(crate) fn agent(&self, draft: &AgentDraft<'c>) -> Checked<Agent> {
        let forward = self.links(draft);
        let collect = self.collects(draft);
        let users = self.users(draft);
        let listeners = by_ref(&draft.listeners)?;
        let addr = |listener: &Checked<Option<Listener<'c>>>| {
            Ok(by_ref(listener)?.as_ref().map(|listener| listener.addr))
        };
        Ok(Agent {
            name: draft.name.to_owned(),
            region: draft.region.clone()?,
            host: draft.host.clone()?,
            listen: Listen {
                stomp: addr(&listeners.stomp)?,
                stomp_tls: addr(&listeners.stomp_tls)?,
                graphite: addr(&listeners.graphite)?,
                graphite_tls: addr(&listeners.graphite_tls)?,
                post: addr(&listeners.post)?,
                post_tls: addr(&listeners.post_tls)?,
                remote_write: addr(&listeners.remote_write)?,
                remote_write_tls: addr(&listeners.remote_write_tls)?,
                pickle: addr(&listeners.pickle)?,
                unix: by_ref(&listeners.unix)?.as_ref().map(|socket| socket.path.clone()),
                http: addr(&listeners.http)?,
                https: addr(&listeners.https)?,
            },
            tls: by_ref(&draft.tls)?.as_ref().and_then(NodeTls::server),
            client_tls: by_ref(&draft.tls)?.as_ref().map(|tls| tls.client.clone()).unwrap_or_default(),
            users: users?,
            limits: draft.limits?.unwrap_or_default(),
            spool: by_ref(&draft.spool)?.settings.clone(),
            forward: forward?,
            collect: collect?,
            poll: by_ref(&draft.polls)?.clone(),
            serve: self.dialers.serves(draft)?,
            rules: draft.rules.clone()?,
            is_consumer: false,
        })
    }
}
