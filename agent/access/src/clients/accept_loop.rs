//! Accepts connections for one protocol, and retries after a delay when accept fails. While file descriptors are
//! exhausted, every accept fails immediately.
//!
//! `AcceptLoop::accept` does all the waiting and is cancel-safe, so a caller can poll it in a `select!` alongside other
//! work.

use std::io::{self, ErrorKind};
use std::time::Duration;

use forwarder::{LogThrottle, RoundedDuration};
use tokio::time::{Instant, sleep_until};

/// The pause between a failed accept and the next attempt.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The listeners of one protocol.
pub trait ConnectionAcceptor: Send + Sync {
    /// An accepted connection and its peer.
    type Connection: Send;

    /// Waits for the next client. Cancel-safe.
    fn accept(&self) -> impl Future<Output = io::Result<Self::Connection>> + Send;
}

/// Accepts connections and throttles the logging of failures.
#[derive(Debug)]
pub(super) struct AcceptLoop {
    input: &'static str,
    retry_at: Option<Instant>,
    log_throttle: LogThrottle,
}

impl AcceptLoop {
    /// `input` names the protocol in log lines.
    pub(super) fn new(input: &'static str) -> Self {
        Self { input, retry_at: None, log_throttle: LogThrottle::default() }
    }

    /// Waits for the next connection, and retries while accept fails. Cancel-safe.
    pub(super) async fn accept<L: ConnectionAcceptor>(&mut self, listeners: &L) -> L::Connection {
        loop {
            self.wait_for_retry().await;

            let result = listeners.accept().await;
            if let Some(connection) = self.on_accept_result(result) {
                return connection;
            }
        }
    }

    /// Waits for the retry delay if the last attempt failed. After cancellation, the next call waits for the remainder.
    async fn wait_for_retry(&mut self) {
        if let Some(retry_at) = self.retry_at {
            sleep_until(retry_at).await;
            self.retry_at = None;
        }
    }

    /// Returns the connection, if there is one. Records whether accept failed.
    fn on_accept_result<T>(&mut self, result: io::Result<T>) -> Option<T> {
        match &result {
            Ok(_) => self.on_success(Instant::now()),
            Err(error) if is_client_disconnect(error) => {}
            Err(error) => self.on_failure(error, Instant::now()),
        }
        result.ok()
    }

    fn on_failure(&mut self, error: &io::Error, now: Instant) {
        self.retry_at = Some(now + ACCEPT_RETRY_DELAY);

        if let Some(outage) = self.log_throttle.record_failure(now, &error.to_string()) {
            let times = outage.attempts;
            let lasted = RoundedDuration(outage.duration);
            tracing::warn!(
                input = self.input, %error, times, %lasted,
                "accept failed, retrying; if file descriptors ran out, raise LimitNOFILE"
            );
        }
    }

    fn on_success(&mut self, now: Instant) {
        if let Some(outage) = self.log_throttle.record_recovery(now) {
            let times = outage.attempts;
            let lasted = RoundedDuration(outage.duration);
            tracing::info!(input = self.input, times, %lasted, "accepting connections again");
        }
    }
}

/// Whether the error affects only one connection, whose client has already disconnected.
fn is_client_disconnect(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::ConnectionAborted | ErrorKind::ConnectionReset | ErrorKind::ConnectionRefused
    )
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    /// Retries an accept that fails with EMFILE until `end`, and counts the attempts in `attempts`.
    async fn retry_until_accepted(accept_loop: &mut AcceptLoop, end: Instant, attempts: &mut u32) {
        loop {
            accept_loop.wait_for_retry().await;
            *attempts += 1;
            let result = if Instant::now() < end {
                Err(io::Error::from_raw_os_error(24))
            } else {
                Ok(())
            };
            if accept_loop.on_accept_result(result).is_some() {
                return;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_shortage_is_retried_with_pauses_and_logged_once_a_minute() {
        let begin = Instant::now();
        let mut attempts = 0;
        let mut accept_loop = AcceptLoop::new("stomp");

        retry_until_accepted(&mut accept_loop, begin + Duration::from_secs(90), &mut attempts).await;

        assert_eq!((begin.elapsed(), attempts), (Duration::from_secs(90), 901));
        let same_error = io::Error::from_raw_os_error(24).to_string();
        assert!(
            accept_loop
                .log_throttle
                .record_failure(Instant::now(), &same_error)
                .is_none(),
            "the second minute is not over"
        );
        assert!(
            accept_loop
                .log_throttle
                .record_failure(Instant::now(), "another")
                .is_some(),
            "a new kind of error is logged at once"
        );
    }

    /// A listener has other work while it waits, such as reaping closed sessions.
    #[tokio::test(start_paused = true)]
    async fn other_work_continues_during_a_shortage_and_shortens_no_pause() {
        let end = Instant::now() + Duration::from_secs(1);
        let mut attempts = 0;
        let mut accept_loop = AcceptLoop::new("stomp");

        let mut interruptions = 0;
        while timeout(Duration::from_millis(7), retry_until_accepted(&mut accept_loop, end, &mut attempts))
            .await
            .is_err()
        {
            interruptions += 1;
        }

        assert!(interruptions > 100, "{interruptions}");
        assert_eq!(attempts, 11, "one attempt each 100 ms");
    }

    #[test]
    fn an_aborted_connection_is_no_shortage() {
        let mut accept_loop = AcceptLoop::new("stomp");
        assert_eq!(accept_loop.on_accept_result::<()>(Err(ErrorKind::ConnectionAborted.into())), None);
        assert_eq!(accept_loop.retry_at, None);
    }
}
