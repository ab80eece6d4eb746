//! Sends CONNECT and reads the answer. This settles the login, the version and the heart-beats.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};

use super::codec::{Connected, Frame};
use super::connection::{Connection, StompEnd};
use super::head::put_head;
use super::heartbeat::Beats;
use super::login::Login;
use super::{StompSettings, Version};
use crate::dial::passcode::Passcode;
use crate::duration::Rounded;
use crate::wire::{KNOWN_HERE, KNOWS, WIRE_VERSION};

/// An agent says this to a client of another protocol at its port for Graphite.
pub const GRAPHITE_PORT: &str = "this port takes Graphite lines";
/// An agent says this while it is drained.
pub const DRAINED: &str = "this agent is being drained, and takes no new metrics";

/// How CONNECT writes a backslash in a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spelling {
    /// As `\\`, because RabbitMQ and ActiveMQ unescape CONNECT.
    Doubled,
    /// As it is, because the specification has no escapes in CONNECT.
    AsIs,
}

/// Why a stream did not become a STOMP session.
#[derive(Debug, thiserror::Error)]
pub enum HandshakeError {
    /// The upstream answered with this ERROR.
    #[error("the login was refused: {0} (check login, passcode_file and vhost)")]
    Refused(String),
    /// The upstream is an agent that is about to go.
    #[error("that agent is being drained, and takes no new metrics")]
    Drained,
    /// Neither CONNECTED nor ERROR came in time.
    #[error("no answer to CONNECT within {} (is this the STOMP port?)", Rounded(*.0))]
    Timeout(Duration),
    /// The connection ended before the answer came.
    #[error("no answer to CONNECT: {0}")]
    Lost(StompEnd),
    /// The answer is not valid.
    #[error("a wrong answer to CONNECT: {0}")]
    Answer(String),
    /// The login has a value that CONNECT cannot carry.
    #[error("the {0} holds a line end or NUL, which CONNECT cannot carry")]
    Value(&'static str),
}

impl Login {
    /// The different ways to write this login, the likeliest first. Most logins have only one.
    ///
    /// RabbitMQ and ActiveMQ unescape the values of CONNECT, against the specification, and other brokers do not. Blanks
    /// around a passcode are usually a slip, but an upstream may have stored them.
    pub(super) fn ways(&self) -> Vec<(Self, Spelling)> {
        let trimmed = Self { passcode: self.passcode.as_ref().map(Passcode::trimmed), ..self.clone() };
        let mut ways = vec![(trimmed, Spelling::Doubled), (self.clone(), Spelling::Doubled)];
        ways.dedup();
        if self.values().any(|(_, value)| value.contains('\\')) {
            ways.extend(ways.clone().into_iter().map(|(login, _)| (login, Spelling::AsIs)));
        }
        ways
    }

    /// Header names and values in the order of CONNECT.
    fn values(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let login = self.login.as_deref().map(|login| ("login", login));
        let passcode = self.passcode.as_ref().map(Passcode::expose).map(|passcode| ("passcode", passcode));
        [("host", self.host.as_str())].into_iter().chain(login).chain(passcode)
    }

    fn spelled(&self, spelling: Spelling) -> Result<Vec<(&'static str, String)>, HandshakeError> {
        self.values()
            .map(|(name, value)| {
                if value.contains(['\n', '\r', '\0']) {
                    return Err(HandshakeError::Value(name));
                }
                Ok(match spelling {
                    Spelling::Doubled => (name, value.replace('\\', "\\\\")),
                    Spelling::AsIs => (name, value.to_owned()),
                })
            })
            .collect()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Connection<S> {
    /// Logs in over `stream`. `peer` names the far end in logs.
    pub async fn open(
        stream: S,
        peer: &str,
        login: &Login,
        spelling: Spelling,
        settings: &StompSettings,
    ) -> Result<Self, HandshakeError> {
        let deadline = Instant::now() + settings.handshake_timeout;
        Self::open_by(deadline, stream, peer, login, spelling, settings).await
    }

    /// Like [`Self::open`], for a stream that has used a part of the time already.
    pub(super) async fn open_by(
        deadline: Instant,
        stream: S,
        peer: &str,
        login: &Login,
        spelling: Spelling,
        settings: &StompSettings,
    ) -> Result<Self, HandshakeError> {
        let connect = connect_frame(login, spelling, settings)?;
        let mut connection = Self::raw(stream, peer, settings);
        connection.queue(|_, out| out.end().extend_from_slice(&connect));
        let answer = timeout_at(deadline, connection.frame()).await;
        match answer {
            Err(_) => Err(HandshakeError::Timeout(settings.handshake_timeout)),
            Ok(Err(StompEnd::Malformed(what))) => Err(HandshakeError::Answer(what)),
            Ok(Err(end)) => Err(HandshakeError::Lost(end)),
            Ok(Ok(Frame::Error(error))) if error.contains(GRAPHITE_PORT) => {
                Err(HandshakeError::Answer(error))
            }
            Ok(Ok(Frame::Error(error))) if error.contains(DRAINED) => Err(HandshakeError::Drained),
            Ok(Ok(Frame::Error(error) | Frame::Refused { text: error, .. })) => {
                Err(HandshakeError::Refused(error))
            }
            Ok(Ok(Frame::Connected(connected))) => {
                let beats = agreed_beats(&connected, settings)?;
                connection.establish(connected, beats);
                Ok(connection)
            }
            Ok(Ok(Frame::Receipt(_) | Frame::Message(_))) => {
                Err(HandshakeError::Answer("neither CONNECTED nor ERROR".to_owned()))
            }
        }
    }
}

fn connect_frame(
    login: &Login,
    spelling: Spelling,
    settings: &StompSettings,
) -> Result<BytesMut, HandshakeError> {
    let beat_ms = settings.heart_beat.as_millis();
    let offer = format!("{beat_ms},{beat_ms}");
    let values = login.spelled(spelling)?;
    let mut headers = vec![("accept-version", &b"1.0,1.1,1.2"[..]), ("heart-beat", offer.as_bytes())];
    headers.extend(values.iter().map(|(name, value)| (*name, value.as_bytes())));
    // The topology allows only plain names for nodes. Brokers ignore headers that they do not know.
    if let Some(node) = &login.node {
        headers.extend([("packetboat-wire", WIRE_VERSION.as_bytes()), ("packetboat-node", node.as_bytes())]);
        headers.push((KNOWS, KNOWN_HERE.as_bytes()));
    }
    let mut frame = BytesMut::new();
    put_head(Version::V1_2, "CONNECT", &headers, &mut frame);
    frame.put_u8(0);
    Ok(frame)
}

fn agreed_beats(connected: &Connected, settings: &StompSettings) -> Result<Beats, HandshakeError> {
    if connected.version == Version::V1_0 {
        return Ok(Beats::NONE);
    }
    let theirs = connected.heart_beat.as_deref();
    Beats::agreed(settings.heart_beat, theirs).ok_or_else(|| {
        HandshakeError::Answer(format!("heart-beat `{}` is not two numbers", theirs.unwrap_or_default()))
    })
}
