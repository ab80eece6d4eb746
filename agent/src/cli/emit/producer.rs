//! A STOMP client session that sends lines and counts how many are acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use forwarder::batch::BATCH_RAW_BYTES_MAX;
use forwarder::stomp::{self, ConnectError, Connection, EndpointError, Incoming, StompSettings};
use forwarder::{Rounded, Transport};
use memchr::{memchr_iter, memrchr};
use tokio::time::{Instant, timeout_at};
use topology::model::{Endpoint, StompUpstream};

/// Maximum number of unacknowledged SEND frames.
const WINDOW: usize = 64;
/// Timeout for DISCONNECT. Every SEND has been acknowledged by then.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(200);

/// An open session.
#[derive(Debug)]
pub(super) struct Producer {
    connection: Connection<Transport>,
    to: Endpoint,
    destination: String,
    /// Timeout for the next receipt.
    limit: Duration,
    receipts_asked: u64,
    /// Line count of each unacknowledged SEND, by receipt ID.
    in_flight: BTreeMap<u64, u64>,
    /// Start of the receipt timeout: the latest receipt, or the first SEND after an idle period.
    waiting_since: Instant,
    /// The number of lines that the agent accepted, according to its receipts.
    pub(super) taken: u64,
    /// The number of lines that the agent rejected, according to its receipts.
    pub(super) refused: u64,
}

impl Producer {
    /// Connects to the first endpoint of `upstream`. `timeout` is the timeout for connecting and for each receipt.
    pub(super) async fn connect(
        upstream: &StompUpstream,
        destination: &str,
        timeout: Duration,
    ) -> Result<Self> {
        let settings =
            StompSettings { connect_timeout: timeout, handshake_timeout: timeout, ..Default::default() };
        let connection = stomp::connect(upstream, None, &settings)
            .await
            .map_err(|error| anyhow!("{error}{}", remedy(&error)))?;

        Ok(Self {
            connection,
            to: upstream.endpoints[0].clone(),
            destination: destination.to_owned(),
            limit: timeout,
            receipts_asked: 0,
            in_flight: BTreeMap::new(),
            waiting_since: Instant::now(),
            taken: 0,
            refused: 0,
        })
    }

    /// Whether the window allows another SEND.
    pub(super) fn has_room(&self) -> bool {
        self.in_flight.len() < WINDOW
    }

    /// Queues LF-terminated `lines`, split into SEND frames no larger than a batch.
    pub(super) fn send(&mut self, mut lines: &[u8]) {
        while !lines.is_empty() {
            // A line is far shorter than a batch, so this chunk contains an LF.
            let chunk = &lines[..lines.len().min(BATCH_RAW_BYTES_MAX)];
            let frame_length = memrchr(b'\n', chunk).map_or(lines.len(), |lf| lf + 1);

            let (frame_lines, rest) = lines.split_at(frame_length);
            self.send_frame(frame_lines);
            lines = rest;
        }
    }

    fn send_frame(&mut self, lines: &[u8]) {
        self.receipts_asked += 1;
        if self.in_flight.is_empty() {
            self.waiting_since = Instant::now();
        }
        self.in_flight.insert(self.receipts_asked, memchr_iter(b'\n', lines).count() as u64);

        let receipt = self.receipts_asked.to_string();
        let headers = [("receipt", receipt.as_str()), ("persistent", "true"), ("content-type", "text/plain")];
        // Consumers that write a body into Graphite's socket add the last LF themselves.
        let body = lines.strip_suffix(b"\n").unwrap_or(lines);
        self.connection.send(&self.destination, headers.into_iter(), &Bytes::copy_from_slice(body));
    }

    /// Waits for the next receipt. If none is outstanding, it only keeps the session alive. Cancel-safe.
    pub(super) async fn receipt(&mut self) -> Result<()> {
        let endpoint = &self.to;
        let result = if self.in_flight.is_empty() {
            self.connection.next().await
        } else {
            let deadline = self.waiting_since + self.limit;
            let Ok(result) = timeout_at(deadline, self.connection.next()).await else {
                bail!("no receipt from {endpoint} within {}; its spool may be full", Rounded(self.limit));
            };
            result
        };
        let incoming = result.map_err(|error| anyhow!("{endpoint}: {error}"))?;

        // Ignore other frames, and receipts with an unknown ID.
        let Incoming::Receipt(receipt) = incoming else { return Ok(()) };
        let Ok(id) = receipt.id.parse::<u64>() else { return Ok(()) };
        if let Some(sent_lines) = self.in_flight.remove(&id) {
            let rejected_lines = receipt.refused_lines.min(sent_lines);
            self.taken += sent_lines - rejected_lines;
            self.refused += rejected_lines;
            self.waiting_since = Instant::now();
        }
        Ok(())
    }

    /// Waits for all outstanding receipts.
    pub(super) async fn all_answered(&mut self) -> Result<()> {
        while !self.in_flight.is_empty() {
            self.receipt().await?;
        }
        Ok(())
    }

    /// Closes the session. Errors are ignored because every SEND has been acknowledged.
    pub(super) async fn leave(self) {
        drop(self.connection.close(CLOSE_TIMEOUT).await);
    }
}

fn remedy(error: &ConnectError) -> &'static str {
    match error {
        ConnectError::Upstream { failures }
            if failures.iter().all(|(_, error)| matches!(error, EndpointError::Dial(_))) =>
        {
            "; check that an agent is running there, or set the address with --to HOST:PORT"
        }
        // The other errors already include a remedy.
        _ => "",
    }
}
