//! The credentials for an upstream, and the CONNECT frame that carries them.

use std::time::Duration;

use topology::model::StompUpstream;

use super::StompVersion;
use super::head::write_frame_head;
use crate::connect::passcode::{self, Passcode, PasscodeFileError};
use crate::wire::{CAPABILITIES, CAPABILITIES_HEADER, WIRE_VERSION};

/// How CONNECT writes a backslash in a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackslashEscaping {
    /// As `\\`, because RabbitMQ and ActiveMQ unescape CONNECT.
    Doubled,
    /// Unescaped, because the specification defines no escapes for CONNECT.
    Unescaped,
}

/// The identity that CONNECT sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StompLogin {
    /// The `host` header. RabbitMQ uses it as the virtual host.
    pub host: String,
    /// The user name. `None` if CONNECT carries no login.
    pub login: Option<String>,
    /// The secret of that user.
    pub passcode: Option<Passcode>,
    /// The name of this node. `None` if this process is not a node of the mesh.
    pub node: Option<String>,
}

impl StompLogin {
    /// Builds the login of `node` for `upstream`, reading the current passcode from its file.
    pub async fn load(upstream: &StompUpstream, node: Option<&str>) -> Result<Self, PasscodeFileError> {
        let passcode = match &upstream.passcode_file {
            Some(file) => Some(passcode::read_passcode_file(file).await?),
            None => None,
        };

        let host = upstream.vhost.clone();
        let login = upstream.login.clone();
        let node = node.map(str::to_owned);
        Ok(Self { host, login, passcode, node })
    }

    /// The encodings of this login to try, most likely first. Most logins have only one.
    ///
    /// RabbitMQ and ActiveMQ unescape CONNECT values, contrary to the specification, while other brokers do not.
    /// Whitespace around a passcode is usually accidental, but the upstream may have stored it.
    pub(super) fn encodings_to_try(&self) -> Vec<(Self, BackslashEscaping)> {
        let trimmed_login = Self {
            passcode: self.passcode.as_ref().map(Passcode::trimmed),
            ..self.clone()
        };
        let mut encodings =
            vec![(trimmed_login, BackslashEscaping::Doubled), (self.clone(), BackslashEscaping::Doubled)];
        encodings.dedup();

        let has_backslash = self.credential_headers().any(|(_, value)| value.contains('\\'));
        if has_backslash {
            for (login, _) in encodings.clone() {
                encodings.push((login, BackslashEscaping::Unescaped));
            }
        }
        encodings
    }

    /// Builds a CONNECT that offers `heart_beat` for both directions. `Err` names a header whose value cannot be sent.
    pub(super) fn build_connect_frame(
        &self,
        escaping: BackslashEscaping,
        heart_beat: Duration,
    ) -> Result<Vec<u8>, &'static str> {
        let mut credentials = Vec::new();
        for (name, value) in self.credential_headers() {
            if value.contains(['\n', '\r', '\0']) {
                return Err(name);
            }
            let wire_value = match escaping {
                BackslashEscaping::Doubled => value.replace('\\', "\\\\"),
                BackslashEscaping::Unescaped => value.to_owned(),
            };
            credentials.push((name, wire_value));
        }

        let offer = format!("{0},{0}", heart_beat.as_millis());
        let mut headers = vec![("accept-version", &b"1.0,1.1,1.2"[..]), ("heart-beat", offer.as_bytes())];
        headers.extend(credentials.iter().map(|(name, value)| (*name, value.as_bytes())));

        // Node names need no escaping, because the topology restricts them. Brokers ignore unknown headers.
        if let Some(node) = &self.node {
            headers.push(("packetboat-wire", WIRE_VERSION.as_bytes()));
            headers.push(("packetboat-node", node.as_bytes()));
            headers.push((CAPABILITIES_HEADER, CAPABILITIES.as_bytes()));
        }

        let mut frame = Vec::new();
        write_frame_head(StompVersion::V1_2, "CONNECT", &headers, &mut frame);
        frame.push(0);
        Ok(frame)
    }

    /// Header names and values in the order of CONNECT.
    fn credential_headers(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let mut headers = vec![("host", self.host.as_str())];
        if let Some(login) = &self.login {
            headers.push(("login", login));
        }
        if let Some(passcode) = &self.passcode {
            headers.push(("passcode", passcode.expose_secret()));
        }
        headers.into_iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passcode_is_not_shown() {
        let login = StompLogin {
            host: "/".into(),
            login: Some("u".into()),
            passcode: Some(Passcode::new("secret")),
            node: None,
        };
        assert!(!format!("{login:?}").contains("secret"));
    }

    #[test]
    fn a_passcode_is_tried_without_surrounding_whitespace_first() {
        let attempts = |passcode: &str| {
            let login = StompLogin {
                host: "/".into(),
                login: None,
                passcode: Some(Passcode::new(passcode)),
                node: None,
            };
            login
                .encodings_to_try()
                .into_iter()
                .filter_map(|(login, _)| login.passcode)
                .collect::<Vec<_>>()
        };

        assert_eq!(attempts("secret"), [Passcode::new("secret")]);
        assert_eq!(attempts("\u{feff}secret "), ["secret", "\u{feff}secret "].map(Passcode::new));
    }
}
