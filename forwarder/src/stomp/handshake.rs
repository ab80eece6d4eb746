//! Sends CONNECT and reads the answer. This settles the login, the version and the heart-beats.

use std::time::Duration;

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::{Instant, timeout_at};

use super::codec::{Connected, Frame};
use super::connection::{Connection, StompEnd};
use super::head::put_head;
use super::heartbeat::Beats;
use super::login::{Login, Spelling};
use super::refusal;
use super::{StompSettings, Version};
use crate::duration::Rounded;
use crate::fault::{Fault, FaultKind, LinkFault};
use crate::wire::{KNOWN_HERE, KNOWS, WIRE_VERSION};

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

impl Fault for HandshakeError {
    fn fault(&self) -> LinkFault {
        match self {
            Self::Refused(text) => refusal::cause(text).unwrap_or(FaultKind::Login).into(),
            Self::Drained => FaultKind::Drained.into(),
            Self::Answer(_) => FaultKind::WrongPort.into(),
            Self::Lost(StompEnd::Closed(_)) => FaultKind::HungUp.into(),
            Self::Lost(end) => end.fault(),
            Self::Timeout(_) | Self::Value(_) => LinkFault::default(),
        }
    }
}

fn spelled(login: &Login, spelling: Spelling) -> Result<Vec<(&'static str, String)>, HandshakeError> {
    let spell = |(name, value): (&'static str, &str)| match spelling {
        _ if value.contains(['\n', '\r', '\0']) => Err(HandshakeError::Value(name)),
        Spelling::Doubled => Ok((name, value.replace('\\', "\\\\"))),
        Spelling::AsIs => Ok((name, value.to_owned())),
    };
    login.values().map(spell).collect()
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
            Ok(Ok(Frame::Error(text) | Frame::Refused { text, .. })) => Err(match refusal::cause(&text) {
                Some(FaultKind::WrongPort) => HandshakeError::Answer(text),
                Some(FaultKind::Drained) => HandshakeError::Drained,
                _ => HandshakeError::Refused(text),
            }),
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
    let values = spelled(login, spelling)?;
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
