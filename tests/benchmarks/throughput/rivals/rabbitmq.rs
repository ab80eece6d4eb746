//! Debian's RabbitMQ with the STOMP plugin. It uses a lazy queue, because a default queue would also keep the backlog
//! in memory.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;

use ::tests::servers::broker::{BrokerKind, BrokerServer};
use anyhow::Result;

use super::rival::{RivalConfig, RivalInputProtocol, RivalOutputProtocol, RivalServer, find_program};

const RABBITMQ: RivalConfig = RivalConfig {
    name: "RabbitMQ",
    package: Some("rabbitmq-server"),
    program: || find_program("rabbitmq-server"),
    durability: "",
    input: RivalInputProtocol::Stomp { lines_per_message: 500 },
    output: RivalOutputProtocol::StompConsumer { prefetch: 200 },
    lines: 4_000_000,
    paced_rate: 10_000,
    loses_backlog_on_exit: false,
    server: || Box::new(RabbitMqServer(None)),
};

pub(super) const RIVALS: [RivalConfig; 2] = [
    RivalConfig {
        name: "RabbitMQ, 500 lines a message",
        durability: "Nothing is lost. A receipt means synced, in groups: a confirm of a durable, lazy classic queue for a persistent message.",
        ..RABBITMQ
    },
    RivalConfig {
        name: "RabbitMQ, 1 line a message",
        durability: "Nothing is lost. As with 500 lines.",
        input: RivalInputProtocol::Stomp { lines_per_message: 1 },
        output: RivalOutputProtocol::StompConsumer { prefetch: 2000 },
        lines: 60_000,
        paced_rate: 5_000,
        ..RABBITMQ
    },
];

/// The broker, or `None` before its first start.
struct RabbitMqServer(Option<BrokerServer>);

impl RivalServer for RabbitMqServer {
    fn start(&mut self) -> Result<()> {
        match &mut self.0 {
            Some(broker) => broker.restart(),
            None => {
                let broker = self.0.insert(BrokerServer::start(BrokerKind::RabbitMq));
                broker.rabbitmqctl(&["set_policy", "lazy", ".*", r#"{"queue-mode":"lazy"}"#]);
            }
        }
        Ok(())
    }

    fn stop(&mut self) -> Result<()> {
        if let Some(broker) = &mut self.0 {
            broker.stop();
        }
        Ok(())
    }

    fn process_ids(&self) -> Vec<u32> {
        self.0.as_ref().map(BrokerServer::process_ids).unwrap_or_default()
    }

    fn data_dir(&self) -> &Path {
        self.0.as_ref().map_or(Path::new(""), BrokerServer::dir)
    }

    fn input_address(&self) -> SocketAddr {
        self.0
            .as_ref()
            .map_or((Ipv4Addr::UNSPECIFIED, 0).into(), BrokerServer::address)
    }

    fn output_address(&self) -> SocketAddr {
        self.input_address()
    }
}
