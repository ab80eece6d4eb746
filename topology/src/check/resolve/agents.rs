//! Builds the agents of the model.

use super::Upstreams;
use crate::check::read::agents::AgentDraft;
use crate::check::read::fault_list::{Checked, by_ref};
use crate::check::read::tls::NodeTls;
use crate::model::Agent;

impl<'c> Upstreams<'_, 'c> {
    /// Builds an agent, and resolves its links.
    pub(crate) fn agent(&self, draft: &AgentDraft<'c>) -> Checked<Agent> {
        let forward = self.links(draft);
        let collect = self.collects(draft);
        let users = self.users(draft);
        Ok(Agent {
            name: draft.name.to_owned(),
            region: draft.region.clone()?,
            host: draft.host.clone()?,
            listen: by_ref(&draft.listeners)?.listen()?,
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
