//! Watches that the same Graphite process stays reachable, and so still has the lines in its cache (I32).
//!
//! A connection that stays open proves this, but an idle timeout would close it just as a crash does. The watch therefore
//! keeps two overlapping connections, and replaces the older one before any timeout can close it.
//!
//! The connections start with short lifetimes that double. An unusually short idle timeout then closes only the older
//! connection, at an age that none has reached before, and the lifetimes stay below that age.

use std::io;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};
use topology::model::{Endpoint, GraphiteConfirmMode};

use super::fin::{FIN_SETTLE_DELAY, LATE_RESPONSE_TIME, SLOW_RESPONSE_TIME};
use super::socket::{GraphiteSocket, GraphiteSocketConnector};

/// The bounds on the interval between new connections. Each stays open for two intervals.
const MIN_INTERVAL: Duration = SLOW_RESPONSE_TIME;
const MAX_INTERVAL: Duration = LATE_RESPONSE_TIME;
/// The interval between the connections to a server that may be restarting. carbon takes longer than this to start.
const RESTART_PROBE_INTERVAL: Duration = Duration::from_millis(200);

/// The server may have lost its cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContactLost;

/// Unbroken contact with one Graphite process.
pub struct GraphiteContact<'a> {
    network: &'a dyn GraphiteSocketConnector,
    address: SocketAddr,
    confirm: GraphiteConfirmMode,
    connection: IdleConnection,
    interval: Duration,
    max_interval: Duration,
    /// The highest age that a connection has reached.
    longest_lifetime: Duration,
}

struct IdleConnection {
    socket: Box<dyn GraphiteSocket>,
    opened_at: Instant,
}

impl<'a> GraphiteContact<'a> {
    /// Connects to the server at `address`.
    pub async fn open(
        network: &'a dyn GraphiteSocketConnector,
        address: SocketAddr,
        confirm: GraphiteConfirmMode,
    ) -> Result<Self, ContactLost> {
        let mut connection = IdleConnection::open(network, address).await?;
        connection.stay_open_during(sleep(MIN_INTERVAL)).await?;
        Ok(Self::new(network, address, confirm, connection))
    }

    /// Continues the contact from which [`Self::suspend`] has returned `socket`, possibly in another process.
    pub fn resume(
        network: &'a dyn GraphiteSocketConnector,
        address: SocketAddr,
        confirm: GraphiteConfirmMode,
        socket: OwnedFd,
    ) -> Result<Self, ContactLost> {
        let socket = TcpStream::from_std(socket.into()).map_err(|_| ContactLost)?;
        let connection = IdleConnection { socket: Box::new(socket), opened_at: Instant::now() };
        Ok(Self::new(network, address, confirm, connection))
    }

    fn new(
        network: &'a dyn GraphiteSocketConnector,
        address: SocketAddr,
        confirm: GraphiteConfirmMode,
        connection: IdleConnection,
    ) -> Self {
        Self {
            network,
            address,
            confirm,
            connection,
            interval: MIN_INTERVAL,
            max_interval: MAX_INTERVAL,
            longest_lifetime: MIN_INTERVAL,
        }
    }

    /// Returns the current connection. The contact is unbroken for as long as the server keeps it open.
    pub fn suspend(self) -> Result<OwnedFd, ContactLost> {
        self.connection.socket.into_descriptor().map_err(|_| ContactLost)
    }

    /// Watches the server for a few seconds, or until `hurry` completes. On success, the contact was unbroken at least
    /// until the start of this call.
    ///
    /// A server that does not respond for `hang_timeout` is hung, and may not be writing its cache either.
    pub async fn renew(
        &mut self,
        hang_timeout: Duration,
        hurry: impl Future<Output = ()>,
    ) -> Result<(), ContactLost> {
        let connect = IdleConnection::open(self.network, self.address);
        let newer = self.connection.stay_open_during(connect).await??;
        let mut older = std::mem::replace(&mut self.connection, newer);

        let overlap = async {
            tokio::select! {
                biased;
                result = older.wait_for_close() => Some(result),
                _ = timeout(self.interval, hurry) => None,
            }
        };
        let early_close = self.connection.stay_open_during(overlap).await?;
        let lifetime = older.opened_at.elapsed();

        match early_close {
            None => {
                let close = timeout(hang_timeout.max(LATE_RESPONSE_TIME), older.close(self.confirm));
                self.connection
                    .stay_open_during(close)
                    .await?
                    .unwrap_or(Err(ContactLost))?;
                self.longest_lifetime = self.longest_lifetime.max(lifetime.min(2 * self.interval));
            }
            Some(Ok(())) if lifetime > self.longest_lifetime && self.max_interval == MAX_INTERVAL => {
                // This was an idle timeout, unless an exiting process closes the newer connection too.
                self.connection.stay_open_during(sleep(FIN_SETTLE_DELAY)).await?;
                self.max_interval = lifetime / 3;
                // The newer connection is already well into its lifetime.
                self.interval = FIN_SETTLE_DELAY / 2;
            }
            Some(_) => return Err(ContactLost),
        }

        self.interval = self.max_interval.min(2 * self.interval);
        Ok(())
    }
}

/// Connects to `server` until it either refuses, which shows that its process has ended, or keeps a connection open.
pub async fn refuses_before_responding(network: &dyn GraphiteSocketConnector, server: Endpoint) -> bool {
    loop {
        match network.connect(server.clone()).await {
            Ok((socket, _)) => {
                // A process that is exiting may still accept a connection.
                let mut connection = IdleConnection { socket, opened_at: Instant::now() };
                if connection.stay_open_during(sleep(MIN_INTERVAL)).await.is_ok() {
                    return false;
                }
            }
            Err(error) => {
                let is_refused =
                    |(_, cause): &(_, io::Error)| cause.kind() == io::ErrorKind::ConnectionRefused;
                if !error.attempts.is_empty() && error.attempts.iter().all(is_refused) {
                    return true;
                }
            }
        }
        sleep(RESTART_PROBE_INTERVAL).await;
    }
}

impl IdleConnection {
    async fn open(network: &dyn GraphiteSocketConnector, address: SocketAddr) -> Result<Self, ContactLost> {
        let (socket, _) = network.connect(Endpoint::from(address)).await.map_err(|error| {
            tracing::debug!(%error, "cannot open a connection to watch Graphite");
            ContactLost
        })?;
        Ok(Self { socket, opened_at: Instant::now() })
    }

    /// Runs `work`, and fails if the connection closes in the meantime.
    async fn stay_open_during<T>(&mut self, work: impl Future<Output = T>) -> Result<T, ContactLost> {
        let output = tokio::select! {
            biased;
            _ = self.wait_for_close() => return Err(ContactLost),
            output = work => output,
        };

        // The runtime may not have noticed a close yet.
        match self.socket.peek() {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(output),
            _ => Err(ContactLost),
        }
    }

    /// Waits for a FIN. A host that has rebooted sends a reset instead.
    async fn wait_for_close(&mut self) -> Result<(), ContactLost> {
        match self.socket.read(&mut [0]).await {
            Ok(0) => Ok(()),
            _ => Err(ContactLost),
        }
    }

    /// Closes the connection, after a response has proved that the server still knew it.
    async fn close(mut self, confirm: GraphiteConfirmMode) -> Result<(), ContactLost> {
        if confirm == GraphiteConfirmMode::HalfClose {
            self.socket.half_close().map_err(|_| ContactLost)?;
            return self.wait_for_close().await;
        }

        // These receivers may ignore a half-close, or respond to it with a reset.
        self.socket.write_all(b"\n").await.map_err(|_| ContactLost)?;
        loop {
            self.stay_open_during(sleep(FIN_SETTLE_DELAY)).await?;
            let state = self.socket.take_error_or_tcp_state().map_err(|_| ContactLost)?;
            if state.unacknowledged_bytes == 0 {
                return Ok(());
            }
        }
    }
}
