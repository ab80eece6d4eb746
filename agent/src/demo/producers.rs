//! The simulated hosts of one demo region. Half send over STOMP, half use the Graphite plaintext protocol.
//!
//! A producer keeps sent lines until its agent acknowledges them, then records them as accepted. The acknowledgement is
//! a RECEIPT, or the FIN sent in response to a half-close.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use forwarder::Clock;
use forwarder::stomp::{self, ReceiptOrMessageFrame, StompClientSettings};
use futures_util::FutureExt as _;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use topology::model::StompUpstream;

use crate::demo::ledger::DemoMetricLedger;
use crate::demo::load::LoadGenerator;
use crate::demo::sockets::DemoAgentPorts;

/// Maximum number of unacknowledged SEND frames.
const MAX_SENDS_IN_FLIGHT: usize = 64;
/// Timeout for DISCONNECT.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Lifetime of a plaintext connection.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(1);
/// Maximum bytes per plaintext connection. The producer buffers them until the FIN.
const MAX_BYTES_PER_CONNECTION: usize = 8 * 1024 * 1024;

/// The state that all producers share.
#[derive(Debug, Clone)]
pub(super) struct DemoProducerContext {
    /// The queue that they send to.
    pub(super) queue: String,
    /// The metrics that the agents have confirmed.
    pub(super) accepted: DemoMetricLedger,
    pub(super) stop: CancellationToken,
}

impl DemoProducerContext {
    /// Sends one sample per second for each of `series_count` series in `region` until `stop`, then waits for `agent`
    /// to acknowledge them all.
    pub(super) async fn run(
        &self,
        region: &'static str,
        series_count: u32,
        agent: &DemoAgentPorts,
    ) -> Result<()> {
        let half = series_count / 2;
        let stomp_load = LoadGenerator::new(region, 0..half, &Clock::system());
        let plaintext_load = LoadGenerator::new(region, half..series_count, &Clock::system());
        let stomp = self.clone().send_stomp(agent.stomp.address, stomp_load);
        let plaintext = self.clone().send_plaintext(agent.graphite.address, plaintext_load);

        // Each producer has its own task, so that one that catches up does not delay the other.
        let mut producers = JoinSet::new();
        producers.spawn(stomp.map(|result| result.context("the demo's STOMP producer")));
        producers.spawn(plaintext.map(|result| result.context("the demo's plaintext producer")));

        while let Some(result) = producers.join_next().await {
            result.context("a demo producer panicked")??;
        }
        Ok(())
    }

    /// Each slot of `load` is one SEND with a receipt. Many SENDs may be in flight.
    async fn send_stomp(self, agent: SocketAddr, mut load: LoadGenerator) -> Result<()> {
        let endpoints = vec![agent.into()];
        let upstream = StompUpstream {
            endpoints,
            vhost: "/".to_owned(),
            is_agent: true,
            ..Default::default()
        };
        let mut connection = stomp::connect(&upstream, None, &StompClientSettings::default()).await?;

        let mut in_flight: HashMap<u64, Vec<u8>> = HashMap::new();
        let mut last_receipt_id = 0;
        let mut is_sending = true;
        while is_sending || !in_flight.is_empty() {
            tokio::select! {
                () = self.stop.cancelled(), if is_sending => is_sending = false,
                lines = load.wait_for_next_lines(), if is_sending && in_flight.len() < MAX_SENDS_IN_FLIGHT => {
                    let Some(body) = lines.strip_suffix(b"\n") else { continue };
                    last_receipt_id += 1;
                    let receipt = last_receipt_id.to_string();
                    let headers = [("receipt", &*receipt), ("persistent", "true"), ("content-type", "text/plain")];
                    connection.queue_send_frame(&self.queue, headers.into_iter(), &Bytes::copy_from_slice(body));
                    in_flight.insert(last_receipt_id, lines);
                }
                incoming = connection.next_frame() => {
                    let ReceiptOrMessageFrame::Receipt(receipt) = incoming? else { continue };
                    let Ok(receipt_id) = receipt.id.parse::<u64>() else { continue };
                    if let Some(lines) = in_flight.remove(&receipt_id) {
                        self.accepted.record_lines(&lines);
                    }
                }
            }
        }

        Ok(connection.close(CLOSE_TIMEOUT).await?)
    }

    /// Half-closes each connection. The agent's FIN is the receipt for all lines sent on it.
    async fn send_plaintext(self, agent: SocketAddr, mut load: LoadGenerator) -> Result<()> {
        while !self.stop.is_cancelled() {
            let mut stream = TcpStream::connect(agent).await?;

            let mut sent_lines = Vec::new();
            let mut half_close_due = pin!(self.stop.run_until_cancelled(sleep(CONNECTION_LIFETIME)));
            while sent_lines.len() < MAX_BYTES_PER_CONNECTION {
                let lines = tokio::select! {
                    _ = &mut half_close_due => break,
                    lines = load.wait_for_next_lines() => lines,
                };
                stream.write_all(&lines).await?;
                sent_lines.extend_from_slice(&lines);
            }

            stream.shutdown().await?;
            let response_bytes = stream.read(&mut [0]).await?;
            ensure!(response_bytes == 0, "unexpected data from a plaintext listener");
            self.accepted.record_lines(&sent_lines);
        }
        Ok(())
    }
}
