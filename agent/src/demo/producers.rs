//! The hosts of one region of the demo: half of them send over STOMP, half in Graphite's plaintext.
//!
//! A producer keeps the lines that it has sent until its agent confirms them, and then records them as
//! accepted. The confirmation is a RECEIPT, or the FIN that answers a half-close.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use forwarder::Clock;
use forwarder::stomp::{self, Incoming, StompSettings};
use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::model::StompUpstream;

use crate::demo::ledger::Ledger;
use crate::demo::load::LoadGenerator;
use crate::demo::sockets::AgentPorts;

/// The most SENDs that wait for a receipt at a time.
const WINDOW: usize = 64;
/// How long the DISCONNECT may take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a plaintext connection is used.
const TURNOVER: Duration = Duration::from_secs(1);
/// How many bytes a plaintext connection carries at most. The producer keeps them until the FIN.
const TURNOVER_BYTES: usize = 8 * 1024 * 1024;

/// The state that all producers share.
#[derive(Debug, Clone)]
pub(super) struct Producers {
    /// The queue that they send to.
    pub(super) queue: String,
    /// The metrics that the agents have confirmed.
    pub(super) accepted: Ledger,
    pub(super) stop: CancellationToken,
}

impl Producers {
    /// Sends a value of `names` names of `region` every second until `stop`. Then waits until `agent` has confirmed all.
    pub(super) async fn run(&self, region: &'static str, names: u32, agent: &AgentPorts) -> Result<()> {
        let load = |names| LoadGenerator::new(region, names, &Clock::system());
        let stomp = self.clone().over_stomp(agent.stomp.address, load(0..names / 2));
        let plaintext = self.clone().in_plaintext(agent.graphite.address, load(names / 2..names));
        // Each producer has its own task, so that one that catches up does not delay the other.
        let mut producers = JoinSet::new();
        producers.spawn(stomp.map(|ended| ended.context("the demo's STOMP producer")));
        producers.spawn(plaintext.map(|ended| ended.context("the demo's plaintext producer")));
        while let Some(ended) = producers.join_next().await {
            ended.context("a producer of the demo panicked")??;
        }
        Ok(())
    }

    /// Each slot of `load` is one SEND with a receipt. Many SENDs may be in flight.
    async fn over_stomp(self, agent: SocketAddr, mut load: LoadGenerator) -> Result<()> {
        let endpoints = vec![agent.into()];
        let upstream =
            StompUpstream { endpoints, vhost: "/".to_owned(), is_agent: true, ..Default::default() };
        let mut connection = stomp::connect(&upstream, None, &StompSettings::default()).await?;
        let mut in_flight: HashMap<u64, Vec<u8>> = HashMap::new();
        let mut sent = 0;
        let mut is_sending = true;
        while is_sending || !in_flight.is_empty() {
            tokio::select! {
                () = self.stop.cancelled(), if is_sending => is_sending = false,
                lines = load.next(), if is_sending && in_flight.len() < WINDOW => {
                    let Some(body) = lines.strip_suffix(b"\n") else { continue };
                    sent += 1;
                    let receipt = sent.to_string();
                    let headers = [("receipt", &*receipt), ("persistent", "true"), ("content-type", "text/plain")];
                    connection.send(&self.queue, headers.into_iter(), &Bytes::copy_from_slice(body));
                    in_flight.insert(sent, lines);
                }
                incoming = connection.next() => {
                    if let Incoming::Receipt(receipt) = incoming?
                        && let Some(lines) = receipt.id.parse().ok().and_then(|id: u64| in_flight.remove(&id))
                    {
                        self.accepted.enter(&lines);
                    }
                }
            }
        }
        Ok(connection.close(CLOSE_TIMEOUT).await?)
    }

    /// Each connection ends with a half-close. The FIN that answers is the receipt for all its lines.
    async fn in_plaintext(self, agent: SocketAddr, mut load: LoadGenerator) -> Result<()> {
        while !self.stop.is_cancelled() {
            let mut stream = TcpStream::connect(agent).await?;
            let mut sent = Vec::new();
            let mut turnover = pin!(self.stop.run_until_cancelled(sleep(TURNOVER)));
            while sent.len() < TURNOVER_BYTES {
                let lines = tokio::select! {
                    _ = &mut turnover => break,
                    lines = load.next() => lines,
                };
                stream.write_all(&lines).await?;
                sent.extend_from_slice(&lines);
            }
            stream.shutdown().await?;
            ensure!(stream.read(&mut [0]).await? == 0, "a plaintext listener answered with bytes");
            self.accepted.enter(&sent);
        }
        Ok(())
    }
}
