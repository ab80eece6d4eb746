//! `packetboat sink`: a minimal Graphite receiver for testing. Prints incoming lines without storing them.
//!
//! Like carbon, it responds to a half-close with a FIN, which links and consumers treat as the receipt.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{self, Write};
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use access::clients::bind;
use anyhow::Result;
use clap::Args;
use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use topology::text::EscapedBytes;
use topology::text::pluralize;

use crate::cli::query::block_on;
use crate::cli::{CliError, StopSignals};

/// Maximum number of distinct lines tracked for duplicate detection. Duplicates of later lines are not counted.
const MAX_TRACKED_LINES: usize = 10_000_000;

#[derive(Debug, Args)]
pub(super) struct TestSinkArguments {
    /// The IP address and port to listen on
    #[arg(long, value_name = "ADDRESS:PORT", default_value = "127.0.0.1:2003")]
    listen: SocketAddr,
}

/// The lines received so far.
#[derive(Default)]
struct TestSinkLineStats {
    metrics: u64,
    duplicates: u64,
    hasher: RandomState,
    line_hashes: HashSet<u64>,
}

pub(super) fn run(arguments: &TestSinkArguments) -> Result<(), CliError> {
    let listen = arguments.listen;
    let stats = block_on(async {
        let mut signals = StopSignals::new()?;
        let listener = bind::bind_tcp("the sink", listen)?;
        writeln!(io::stdout(), "listening on {}", listener.local_addr()?)?;
        print_lines_until_shutdown(&listener, signals.wait_for_signal()).await
    })??;

    let metrics = pluralize(stats.metrics, "metric", "metrics");
    let duplicates = pluralize(stats.duplicates, "a duplicate", "duplicates");
    writeln!(io::stdout(), "{} {metrics}, {} of them {duplicates}", stats.metrics, stats.duplicates)?;
    Ok(())
}

/// Prints the lines of every connection until `shutdown`.
async fn print_lines_until_shutdown(
    listener: &TcpListener,
    shutdown: impl Future<Output = ()>,
) -> Result<TestSinkLineStats> {
    let mut shutdown = pin!(shutdown);
    let stats = Arc::<Mutex<TestSinkLineStats>>::default();
    let mut connections = JoinSet::new();

    loop {
        tokio::select! {
            () = &mut shutdown => break,
            connection = listener.accept() => {
                let (stream, _) = connection?;
                connections.spawn(print_received_lines(stream, Arc::clone(&stats)));
            }
            Some(result) = connections.join_next() => result??,
        }
    }

    Ok(std::mem::take(&mut *stats.lock()))
}

/// Prints the lines of one connection. The kernel sends the FIN when the stream is dropped, after the last line.
async fn print_received_lines(stream: TcpStream, stats: Arc<Mutex<TestSinkLineStats>>) -> io::Result<()> {
    let mut lines = BufReader::new(stream).split(b'\n');
    // A broken connection gets no FIN, so its sender sends the lines again.
    while let Ok(Some(line)) = lines.next_segment().await {
        let is_duplicate = stats.lock().record_and_check_duplicate(&line);
        let note = if is_duplicate { "  (duplicate)" } else { "" };
        writeln!(io::stdout(), "{}{note}", EscapedBytes(line.trim_ascii_end()))?;
    }
    Ok(())
}

impl TestSinkLineStats {
    /// Counts a line. Returns whether it is a duplicate.
    fn record_and_check_duplicate(&mut self, line: &[u8]) -> bool {
        self.metrics += 1;

        let hash = self.hasher.hash_one(line);
        if self.line_hashes.contains(&hash) {
            self.duplicates += 1;
            return true;
        }

        if self.line_hashes.len() < MAX_TRACKED_LINES {
            self.line_hashes.insert(hash);
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn the_sink_counts_duplicates_and_acknowledges_a_half_close() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let send_twice = async {
            for _ in 0..2 {
                let mut client = TcpStream::connect(address).await.unwrap();
                client.write_all(b"a 1 1\nb 1 1\n").await.unwrap();
                client.shutdown().await.unwrap();
                assert_eq!(client.read(&mut [0]).await.unwrap(), 0, "a FIN");
            }
        };

        let stats = print_lines_until_shutdown(&listener, send_twice).await.unwrap();
        assert_eq!(stats.metrics, 4);
        assert_eq!(stats.duplicates, 2);
    }
}
