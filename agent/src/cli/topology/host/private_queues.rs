//! Checks that the broker lets a node use its private queues.
//!
//! An account that may use only the named queue is a supported setup. An account with a reply queue was meant to have
//! end-to-end acknowledgements, so for it a missing grant is a fault.

use ::topology::model::{
    AgentOrConsumer, BacklogId, Mesh, NodeSettingsRef, StompUpstream, Upstream, private_queue_name,
    reply_queue_name,
};
use anyhow::{Result, bail};
use forwarder::sink::stomp::queue::{check_may_read, check_may_send};
use forwarder::stomp::{self, StompClientSettings, UpstreamSessionError};
use pipeline::delivery::{ReplyQueueDirection, private_queue_remedy};

use super::{CheckKind, PreflightCheck, check_reply_queue};

/// Returns a check for each private queue that `node` sends to or reads.
pub(super) fn build_checks<'m>(mesh: &Mesh, node: NodeSettingsRef<'m>) -> Vec<PreflightCheck<'m>> {
    let view = mesh.context_for_node(node.name);

    let mut uses = Vec::new();
    let mut add_reader = |broker: &String, upstream, queue: &Option<String>| {
        uses.extend(
            queue
                .clone()
                .map(|queue| (broker.clone(), upstream, queue, ReplyQueueDirection::Receive)),
        );
    };
    match node.definition {
        AgentOrConsumer::Consumer(consumer) => {
            add_reader(&consumer.from, &consumer.broker, &consumer.private_queue)
        }
        AgentOrConsumer::Agent(agent) => {
            for source in &agent.collect {
                add_reader(&source.from, &source.upstream, &source.private_queue);
            }
            for link in &agent.forward {
                let Upstream::Stomp(upstream) = &link.upstream else {
                    continue;
                };
                for mapping in link.queues.iter() {
                    let backlog = BacklogId::for_link(&link.name, &mapping.queue, &mesh.queue).to_string();
                    if view.end_to_end_backlogs.contains_key(&backlog) {
                        let queue = private_queue_name(&mesh.name, &mapping.destination);
                        uses.push((link.to.concat(), upstream, queue, ReplyQueueDirection::Send));
                    }
                }
            }
        }
    }

    let mut checks = Vec::new();
    for (broker, upstream, queue, direction) in uses {
        let subject = format!("{queue} on {broker}");
        let is_optional = view.negotiating_brokers.contains(&broker);
        let reply_queue = reply_queue_name(&mesh.name, node.name);

        checks.push(PreflightCheck::new(CheckKind::PrivateQueue, subject, async move {
            let Some(error) = find_refusal(upstream, &queue, direction, node.name).await? else {
                return Ok(format!("this node can {} metrics", <&str>::from(direction)));
            };

            let remedy = private_queue_remedy(&error, &queue, direction);
            if !is_optional || has_replies(upstream, reply_queue, direction, node.name).await {
                bail!("{error}. {remedy}");
            }
            Ok(format!("denied, so the named queue will be used. {remedy}"))
        }));
    }
    checks
}

/// The error with which the broker refuses the use of `queue`, if it does.
async fn find_refusal(
    upstream: &StompUpstream,
    queue: &str,
    direction: ReplyQueueDirection,
    node: &str,
) -> Result<Option<String>> {
    let connection = stomp::connect(upstream, Some(node), &StompClientSettings::default()).await?;
    let result = match direction {
        ReplyQueueDirection::Send => check_may_send(connection, queue, &upstream.send_headers).await,
        ReplyQueueDirection::Receive => check_may_read(connection, queue, &upstream.subscribe_headers).await,
    };

    match result {
        Ok(()) => Ok(None),
        Err(UpstreamSessionError::ErrorFrame(error)) => Ok(Some(error)),
        Err(error) => Err(error.into()),
    }
}

/// Whether the node is a sender that may read its `reply_queue`. A reader's permissions show nothing of the kind.
async fn has_replies(
    upstream: &StompUpstream,
    reply_queue: String,
    direction: ReplyQueueDirection,
    node: &str,
) -> bool {
    let may_fall_back = false;
    direction == ReplyQueueDirection::Send
        && check_reply_queue(upstream, reply_queue, ReplyQueueDirection::Receive, may_fall_back, node)
            .await
            .is_ok()
}
