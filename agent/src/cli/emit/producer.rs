//! A STOMP client session that sends lines and counts how many are acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use forwarder::RoundedDuration;
use forwarder::batch::MAX_BATCH_RAW_BYTES;
use forwarder::stomp::{
    self, ReceiptOrMessageFrame, StompClientConnection, StompClientSettings, StompConnectError,
    StompEndpointConnectError,
};
use memchr::{memchr_iter, memrchr};
use tokio::time::{Instant, timeout_at};
use topology::model::{Endpoint, StompUpstream};

/// Maximum number of unacknowledged SEND frames.
const MAX_IN_FLIGHT_FRAMES: usize = 64;
/// Timeout for DISCONNECT. Every SEND has been acknowledged by then.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// An open session.
#[derive(Debug)]
pub(super) struct EmitStompSession {
    connection: StompClientConnection,
    endpoint: Endpoint,
    destination: String,
    /// Timeout for the next receipt.
    receipt_timeout: Duration,
    last_receipt_id: u64,
    /// Line count of each unacknowledged SEND, by receipt ID.
    in_flight: BTreeMap<u64, u64>,
    /// Start of the receipt timeout: the latest receipt, or the first SEND after an idle period.
    waiting_since: Instant,
    /// The number of lines that have a receipt.
    confirmed_lines: u64,
    /// The number of lines that the agent rejected, according to its receipts.
    pub(super) rejected_lines: u64,
}

impl EmitStompSession {
    /// Connects to the first endpoint of `upstream`. `timeout` is the timeout for connecting and for each receipt.
    pub(super) async fn connect(
        upstream: &StompUpstream,
        destination: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let settings = StompClientSettings {
            connect_timeout: timeout,
            handshake_timeout: timeout,
            ..Default::default()
        };
        let connection = stomp::connect(upstream, None, &settings)
            .await
            .map_err(|error| anyhow!("{error}{}", connect_error_remedy(&error)))?;

        Ok(Self {
            connection,
            endpoint: upstream.endpoints[0].clone(),
            destination: destination.to_owned(),
            receipt_timeout: timeout,
            last_receipt_id: 0,
            in_flight: BTreeMap::new(),
            waiting_since: Instant::now(),
            confirmed_lines: 0,
            rejected_lines: 0,
        })
    }

    /// The number of lines that the agent accepted, according to its receipts.
    pub(super) fn accepted_lines(&self) -> u64 {
        self.confirmed_lines.saturating_sub(self.rejected_lines)
    }

    /// Whether the window allows another SEND.
    pub(super) fn has_capacity(&self) -> bool {
        self.in_flight.len() < MAX_IN_FLIGHT_FRAMES
    }

    /// Queues LF-terminated `lines`, split into SEND frames no larger than a batch.
    pub(super) fn queue_lines(&mut self, mut lines: &[u8]) {
        while !lines.is_empty() {
            // A line is far shorter than a batch, so this chunk contains an LF.
            let chunk = &lines[..lines.len().min(MAX_BATCH_RAW_BYTES)];
            let frame_length = memrchr(b'\n', chunk).map_or(lines.len(), |lf| lf + 1);

            let (frame_lines, rest) = lines.split_at(frame_length);
            self.queue_send_frame(frame_lines);
            lines = rest;
        }
    }

    fn queue_send_frame(&mut self, lines: &[u8]) {
        self.last_receipt_id += 1;
        if self.in_flight.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.in_flight
            .insert(self.last_receipt_id, memchr_iter(b'\n', lines).count() as u64);

        let receipt = self.last_receipt_id.to_string();
        let headers = [("receipt", receipt.as_str()), ("persistent", "true"), ("content-type", "text/plain")];
        // Consumers that write a body into Graphite's socket add the last LF themselves.
        let body = lines.strip_suffix(b"\n").unwrap_or(lines);
        self.connection.queue_send_frame(
            &self.destination,
            headers.into_iter(),
            &Bytes::copy_from_slice(body),
        );
    }

    /// Waits for the next receipt. If none is outstanding, it only keeps the session alive. Cancel-safe.
    pub(super) async fn wait_for_receipt(&mut self) -> Result<()> {
        let endpoint = &self.endpoint;
        let result = if self.in_flight.is_empty() {
            self.connection.next_frame().await
        } else {
            let deadline = self.waiting_since + self.receipt_timeout;
            let Ok(result) = timeout_at(deadline, self.connection.next_frame()).await else {
                bail!(
                    "no receipt from {endpoint} within {}; its spool may be full",
                    RoundedDuration(self.receipt_timeout)
                );
            };
            result
        };
        let incoming = result.map_err(|error| anyhow!("{endpoint}: {error}"))?;

        // Ignore other frames, and receipts with an unknown ID.
        let ReceiptOrMessageFrame::Receipt(receipt) = incoming else {
            return Ok(());
        };
        let Ok(id) = receipt.id.parse::<u64>() else {
            return Ok(());
        };
        if let Some(sent_lines) = self.in_flight.remove(&id) {
            // The first receipt of a commit also counts the lines that were rejected in its later frames.
            self.confirmed_lines += sent_lines;
            let all_lines = self.confirmed_lines + self.in_flight.values().sum::<u64>();
            self.rejected_lines = self
                .rejected_lines
                .saturating_add(receipt.rejected_lines)
                .min(all_lines);
            self.waiting_since = Instant::now();
        }
        Ok(())
    }

    /// Waits for all outstanding receipts.
    pub(super) async fn wait_for_all_receipts(&mut self) -> Result<()> {
        while !self.in_flight.is_empty() {
            self.wait_for_receipt().await?;
        }
        Ok(())
    }

    /// Closes the session. Errors are ignored because every SEND has been acknowledged.
    pub(super) async fn close(self) {
        drop(self.connection.close(CLOSE_TIMEOUT).await);
    }
}

fn connect_error_remedy(error: &StompConnectError) -> &'static str {
    match error {
        StompConnectError::AllEndpointsFailed { failures }
            if failures
                .iter()
                .all(|(_, error)| matches!(error, StompEndpointConnectError::Tcp(_))) =>
        {
            "; check that an agent is running there, or set the address with --to HOST:PORT"
        }
        // The other errors already include a remedy.
        _ => "",
    }
}
