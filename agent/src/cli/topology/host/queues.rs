//! Checks that the broker lets a node use the queues for end-to-end acknowledgements.
//!
//! An account that may use only the named queue is a supported setup. An account that may use the reply queues was
//! meant to have acknowledgements, so for it a refused private queue is a fault.

use std::collections::BTreeMap;
use std::time::Duration;

use ::topology::model::{
    AgentOrConsumer, BacklogId, Mesh, NodeSettingsRef, StompUpstream, Upstream, private_queue_name,
    reply_queue_name,
};
use anyhow::{Result, ensure};
use delivery::ReplyQueueDirection::{self, Receive, Send};
use delivery::{AckReply, private_queue_remedy, reply_queue_remedy, subscribe_to_replies};
use forwarder::Clock;
use forwarder::connect::CONNECT_TIMEOUT;
use forwarder::sink::stomp::queue::{check_may_read, check_may_send};
use forwarder::stomp::{self, StompClientSettings, UpstreamSessionError};

use super::{CheckKind, PreflightCheck};

/// How long a broker may take to confirm the use of a reply queue.
const REPLY_RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a check for each reply queue and each private queue of `node`.
pub(super) fn build_checks<'m>(mesh: &Mesh, node: NodeSettingsRef<'m>) -> Vec<PreflightCheck<'m>> {
    let view = mesh.context_for_node(node.name);
    let (links, sources) = match node.definition {
        AgentOrConsumer::Agent(agent) => {
            let sources = agent.collect.iter().map(|source| (&source.from, &source.upstream));
            (&*agent.forward, sources.collect())
        }
        AgentOrConsumer::Consumer(consumer) => (&[][..], vec![(&consumer.from, &consumer.broker)]),
    };

    // The reply queues, and the private queues with one of their reply queues. The direction is that of the replies.
    let mut reply_queues = BTreeMap::new();
    let mut private_queues = BTreeMap::new();
    let mut add = |broker: &String, upstream: &'m StompUpstream, queue: &str, sender: &str, direction| {
        let reply_queue = reply_queue_name(&mesh.name, sender);
        reply_queues
            .entry((broker.clone(), reply_queue.clone(), direction))
            .or_insert(upstream);
        let key = (broker.clone(), private_queue_name(&mesh.name, queue), direction);
        private_queues.insert(key, (upstream, reply_queue));
    };

    for link in links {
        for mapping in link.queues.iter() {
            let backlog = BacklogId::for_link(&link.name, &mapping.queue, &mesh.queue).to_string();
            if view.end_to_end_backlogs.contains_key(&backlog)
                && let Upstream::Stomp(upstream) = &link.upstream
            {
                add(&link.to.concat(), upstream, &mapping.destination, node.name, Receive);
            }
        }
    }
    for (broker, upstream) in sources {
        for feed in &view.feeds {
            if feed.has_end_to_end_acks && feed.broker.as_ref() == Some(broker) {
                add(broker, upstream, &feed.queue, &feed.sender, Send);
            }
        }
    }

    let mut checks = Vec::new();
    for ((broker, queue, direction), upstream) in reply_queues {
        let subject = format!("{queue} on {broker}");
        let may_fall_back = view.negotiating_brokers.contains(&broker);
        let result = check_reply_queue(upstream, queue, direction, may_fall_back, node.name);
        checks.push(PreflightCheck::new(CheckKind::ReplyQueue, subject, result));
    }
    for ((broker, queue, direction), (upstream, reply_queue)) in private_queues {
        // RabbitMQ lets every user that may send metrics send replies too, so that shows nothing about its purpose.
        let mut all_links = mesh.agents.iter().flat_map(|agent| &agent.forward);
        let shares_login = direction == Send && all_links.any(|link| {
            matches!(&link.upstream, Upstream::Stomp(other) if other.login == upstream.login && link.to.contains(&broker))
        });

        let subject = format!("{queue} on {broker}");
        checks.push(PreflightCheck::new(CheckKind::PrivateQueue, subject, async move {
            let connection =
                stomp::connect(upstream, Some(node.name), &StompClientSettings::default()).await?;
            let result = match direction {
                Receive => check_may_send(connection, &queue, &upstream.send_headers).await,
                Send => check_may_read(connection, &queue, &upstream.subscribe_headers).await,
            };
            let Err(UpstreamSessionError::ErrorFrame(error)) = result else {
                return Ok(result.map(|()| "this node can use it".to_owned())?);
            };

            let may_fall_back = false;
            let replies = check_reply_queue(upstream, reply_queue, direction, may_fall_back, node.name).await;
            let advice = format!("{error}. {}", private_queue_remedy(&error, &queue));
            ensure!(replies.is_err() || shares_login, "{advice}. To do without it, set `acks: broker`");
            Ok(format!("denied, so the named queue will be used: {advice}"))
        }));
    }
    checks
}

/// Subscribes to a reply queue without consuming from it, or sends it an empty reply.
async fn check_reply_queue(
    upstream: &StompUpstream,
    queue: String,
    direction: ReplyQueueDirection,
    may_fall_back: bool,
    node: &str,
) -> Result<String> {
    let mut connection = stomp::connect(upstream, Some(node), &StompClientSettings::default()).await?;
    match direction {
        Receive => subscribe_to_replies(&mut connection, &queue, &upstream.send_headers),
        Send => {
            let wants_receipt = true;
            AckReply::default().send(&mut connection, &queue, wants_receipt, Clock::system().now());
        }
    }

    let is_rabbitmq = connection.connected_frame().may_be_rabbitmq();
    match connection.response(REPLY_RECEIPT_TIMEOUT).await {
        Err(UpstreamSessionError::ErrorFrame(error)) => {
            let remedy = reply_queue_remedy(&error);
            ensure!(may_fall_back, "{error}. {remedy}");
            return Ok(format!("denied, so the broker's receipt will count as delivery. {remedy}"));
        }
        // RabbitMQ 4.4 sends no receipt for a queue that does not exist, but it does report a missing permission.
        Err(UpstreamSessionError::Timeout(_)) if is_rabbitmq && direction == Send => {
            return Ok("not rejected, but not confirmed either; the queue exists once its agent has started"
                .to_owned());
        }
        response => response?,
    };

    connection.close(CONNECT_TIMEOUT).await.ok();
    Ok(format!("this node can {} acknowledgements", <&str>::from(direction)))
}
