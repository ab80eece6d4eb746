//! A connection to a munin-node. Sends commands and reads response lines.

use std::io;
use std::time::Duration;

use forwarder::RoundedDuration;
use forwarder::connect::{CONNECT_TIMEOUT, UnreachableError, connect_tcp};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use topology::model::Endpoint;
use topology::redact::QuotedUntrustedText;
use topology::text::truncate;

/// The timeout for the greeting. The node may do a reverse DNS lookup first.
const GREETING_TIMEOUT: Duration = Duration::from_secs(15);
/// The timeout for any other line. A munin-node kills a plugin after one minute.
const LINE_TIMEOUT: Duration = Duration::from_secs(70);
/// The maximum line length. The plugin list is a single line.
const MAX_LINE_BYTES: u64 = 256 * 1024;

/// The maximum size of the host list.
const MAX_HOST_LIST_BYTES: usize = 1024 * 1024;

/// The maximum length of a host name.
const MAX_HOST_NAME_BYTES: usize = 255;

/// The prefix of a munin-node's greeting.
const GREETING_PREFIX: &str = "# munin node at ";
/// The response to the first command from a node with `tls enabled` or `tls paranoid`.
const TLS_REQUIRED_RESPONSE: &str = "# I require TLS";
/// The line that ends a multi-line response.
const END_OF_RESPONSE: &str = ".";

/// A connection that is ready for commands.
#[derive(Debug)]
pub struct MuninConnection {
    stream: BufReader<TcpStream>,
    /// The host name that the node reports.
    pub host: String,
    /// Whether it keeps a history, as `munin-async` does.
    pub(super) has_history: bool,
}

/// Why a munin-node query failed.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum MuninQueryError {
    #[error(transparent)]
    Unreachable(#[from] UnreachableError),
    #[error("the connection was lost: {0}")]
    ConnectionLost(#[from] io::Error),
    #[error(
        "it closed the connection immediately; check that `allow` or `cidr_allow` in its munin-node.conf matches this host"
    )]
    NotAllowed,
    #[error(
        "it requires TLS, which the agent does not support for munin-nodes; set `tls auto` in its munin-node.conf"
    )]
    TlsRequired,
    #[error("it closed the connection in the middle of a response")]
    Closed,
    #[error("no response within {0}")]
    Timeout(RoundedDuration),
    #[error("not a munin-node: it responded with {}", QuotedUntrustedText(.0))]
    NotMunin(String),
}

impl MuninConnection {
    /// Connects to a node, reads its greeting, and negotiates capabilities.
    pub async fn open(node: &Endpoint) -> Result<Self, MuninQueryError> {
        let stream = connect_tcp(node, CONNECT_TIMEOUT).await?;
        let mut connection = Self {
            stream: BufReader::new(stream),
            host: String::new(),
            has_history: false,
        };

        let greeting = match connection.read_line(GREETING_TIMEOUT).await {
            Ok(greeting) => greeting,
            Err(MuninQueryError::Closed) => return Err(MuninQueryError::NotAllowed),
            Err(error) => return Err(error),
        };
        connection.host = match greeting.strip_prefix(GREETING_PREFIX) {
            Some(host) if host.len() <= MAX_HOST_NAME_BYTES => host.trim().to_owned(),
            _ => return Err(not_munin_error(&greeting)),
        };

        connection.send_command("cap multigraph dirtyconfig").await?;
        let capabilities = connection.read_line(GREETING_TIMEOUT).await?;
        if capabilities.starts_with(TLS_REQUIRED_RESPONSE) {
            return Err(MuninQueryError::TlsRequired);
        }
        connection.has_history = capabilities.split(' ').any(|capability| capability == "spool");

        Ok(connection)
    }

    /// Sends a command.
    pub(super) async fn send_command(&mut self, command: &str) -> Result<(), MuninQueryError> {
        Ok(self.stream.write_all(format!("{command}\n").as_bytes()).await?)
    }

    /// Sends a command and returns its single-line response.
    pub(super) async fn query(&mut self, command: &str) -> Result<String, MuninQueryError> {
        self.send_command(command).await?;
        self.read_line(LINE_TIMEOUT).await
    }

    /// Returns the hosts that the node reports for. Minimal munin-nodes do not support `nodes`, and report only for
    /// themselves.
    pub(super) async fn query_hosts(&mut self) -> Result<Vec<String>, MuninQueryError> {
        let mut line = self.query("nodes").await?;
        if line.starts_with('#') {
            return Ok(vec![self.host.clone()]);
        }

        let mut hosts = Vec::new();
        let mut bytes = 0;
        while line != END_OF_RESPONSE {
            // Even an empty line uses memory.
            bytes += line.len() + size_of::<String>();
            if bytes > MAX_HOST_LIST_BYTES || line.len() > MAX_HOST_NAME_BYTES {
                return Err(not_munin_error(&line));
            }

            hosts.push(line);
            line = self.read_line(LINE_TIMEOUT).await?;
        }
        Ok(hosts)
    }

    /// Returns the next line of a dot-terminated response, or `None` at its end.
    pub(super) async fn next_response_line(&mut self) -> Result<Option<String>, MuninQueryError> {
        let line = self.read_line(LINE_TIMEOUT).await?;
        if line == END_OF_RESPONSE {
            Ok(None)
        } else {
            Ok(Some(line))
        }
    }

    async fn read_line(&mut self, time_limit: Duration) -> Result<String, MuninQueryError> {
        let mut line = Vec::new();
        let mut reader = (&mut self.stream).take(MAX_LINE_BYTES);
        match timeout(time_limit, reader.read_until(b'\n', &mut line)).await {
            Ok(result) => result?,
            Err(_) => return Err(MuninQueryError::Timeout(RoundedDuration(time_limit))),
        };

        let line_text = String::from_utf8_lossy(&line);
        match line_text.strip_suffix('\n') {
            Some(line) => Ok(line.strip_suffix('\r').unwrap_or(line).to_owned()),
            None if line.len() as u64 == MAX_LINE_BYTES => Err(not_munin_error(&line_text)),
            None => Err(MuninQueryError::Closed),
        }
    }
}

fn not_munin_error(line: &str) -> MuninQueryError {
    const MAX_QUOTED_CHARS: usize = 60;
    MuninQueryError::NotMunin(truncate(line, MAX_QUOTED_CHARS))
}
