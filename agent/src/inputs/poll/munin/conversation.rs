//! A connection to a munin-node. Sends commands and reads response lines.

use std::io;
use std::time::Duration;

use forwarder::Rounded;
use forwarder::dial::{CONNECT_TIMEOUT, Unreachable, dial_endpoint};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::timeout;
use topology::model::Endpoint;
use topology::redact::Untrusted;

/// The timeout for the greeting. The node may do a reverse DNS lookup first.
const GREETING_TIME: Duration = Duration::from_secs(15);
/// The timeout for any other line. A munin-node kills a plugin after one minute.
const LINE_TIME: Duration = Duration::from_secs(70);
/// The maximum line length. The plugin list is a single line.
const LINE_BYTES_MAX: u64 = 256 * 1024;

/// The maximum size of the host list.
const LIST_BYTES_MAX: usize = 1024 * 1024;

/// The maximum length of a host name.
const NAME_BYTES_MAX: usize = 255;

/// The prefix of a munin-node's greeting.
const GREETING: &str = "# munin node at ";
/// The response to the first command from a node with `tls enabled` or `tls paranoid`.
const WANTS_TLS: &str = "# I require TLS";
/// The line that ends a multi-line response.
const END_OF_RESPONSE: &str = ".";

/// A connection that is ready for commands.
#[derive(Debug)]
pub(crate) struct Conversation {
    stream: BufReader<TcpStream>,
    /// The host name that the node reports.
    pub(crate) host: String,
    /// Whether it keeps a history, as `munin-async` does.
    pub(super) has_history: bool,
}

/// Why a munin-node query failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AskError {
    #[error(transparent)]
    Unreachable(#[from] Unreachable),
    #[error("the connection was lost: {0}")]
    Broken(#[from] io::Error),
    #[error(
        "it closed the connection immediately; check that `allow` or `cidr_allow` in its munin-node.conf matches this host"
    )]
    NotAllowed,
    #[error(
        "it requires TLS, which the agent does not support for munin-nodes; set `tls auto` in its munin-node.conf"
    )]
    WantsTls,
    #[error("it closed the connection in the middle of a response")]
    Closed,
    #[error("no response within {0}")]
    Silent(Rounded),
    #[error("not a munin-node: it responded with {}", Untrusted(.0))]
    NotMunin(String),
}

impl Conversation {
    /// Connects to a node, reads its greeting, and negotiates capabilities.
    pub(crate) async fn open(node: &Endpoint) -> Result<Self, AskError> {
        let stream = dial_endpoint(node, CONNECT_TIMEOUT).await?;
        let mut connection = Self { stream: BufReader::new(stream), host: String::new(), has_history: false };

        let greeting = match connection.line(GREETING_TIME).await {
            Ok(greeting) => greeting,
            Err(AskError::Closed) => return Err(AskError::NotAllowed),
            Err(error) => return Err(error),
        };
        connection.host = match greeting.strip_prefix(GREETING) {
            Some(host) if host.len() <= NAME_BYTES_MAX => host.trim().to_owned(),
            _ => return Err(not_munin(&greeting)),
        };

        connection.send("cap multigraph dirtyconfig").await?;
        let capabilities = connection.line(GREETING_TIME).await?;
        if capabilities.starts_with(WANTS_TLS) {
            return Err(AskError::WantsTls);
        }
        connection.has_history = capabilities.split(' ').any(|capability| capability == "spool");

        Ok(connection)
    }

    /// Sends a command.
    pub(super) async fn send(&mut self, command: &str) -> Result<(), AskError> {
        Ok(self.stream.write_all(format!("{command}\n").as_bytes()).await?)
    }

    /// Sends a command and returns its single-line response.
    pub(super) async fn ask(&mut self, command: &str) -> Result<String, AskError> {
        self.send(command).await?;
        self.line(LINE_TIME).await
    }

    /// Returns the hosts that the node reports for. Minimal munin-nodes do not support `nodes`, and report only for
    /// themselves.
    pub(super) async fn hosts(&mut self) -> Result<Vec<String>, AskError> {
        let mut line = self.ask("nodes").await?;
        if line.starts_with('#') {
            return Ok(vec![self.host.clone()]);
        }

        let mut hosts = Vec::new();
        let mut bytes = 0;
        while line != END_OF_RESPONSE {
            // Even an empty line uses memory.
            bytes += line.len() + size_of::<String>();
            if bytes > LIST_BYTES_MAX || line.len() > NAME_BYTES_MAX {
                return Err(not_munin(&line));
            }

            hosts.push(line);
            line = self.line(LINE_TIME).await?;
        }
        Ok(hosts)
    }

    /// Returns the next line of a dot-terminated response, or `None` at its end.
    pub(super) async fn next(&mut self) -> Result<Option<String>, AskError> {
        let line = self.line(LINE_TIME).await?;
        if line == END_OF_RESPONSE { Ok(None) } else { Ok(Some(line)) }
    }

    async fn line(&mut self, time_limit: Duration) -> Result<String, AskError> {
        let mut line = Vec::new();
        let mut reader = (&mut self.stream).take(LINE_BYTES_MAX);
        match timeout(time_limit, reader.read_until(b'\n', &mut line)).await {
            Ok(result) => result?,
            Err(_) => return Err(AskError::Silent(Rounded(time_limit))),
        };

        let line_text = String::from_utf8_lossy(&line);
        match line_text.strip_suffix('\n') {
            Some(line) => Ok(line.strip_suffix('\r').unwrap_or(line).to_owned()),
            None if line.len() as u64 == LINE_BYTES_MAX => Err(not_munin(&line_text)),
            None => Err(AskError::Closed),
        }
    }
}

fn not_munin(line: &str) -> AskError {
    const MAX_QUOTED_CHARS: usize = 60;
    AskError::NotMunin(line.chars().take(MAX_QUOTED_CHARS).collect())
}
