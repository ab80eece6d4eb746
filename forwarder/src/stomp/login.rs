//! The login of this process at an upstream.

use topology::model::StompUpstream;

use crate::dial::passcode::{self, Passcode, PasscodeError};

/// How CONNECT writes a backslash in a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Spelling {
    /// As `\\`, because RabbitMQ and ActiveMQ unescape CONNECT.
    Doubled,
    /// As it is, because the specification has no escapes in CONNECT.
    AsIs,
}

/// The identity that CONNECT sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Login {
    /// The `host` header. RabbitMQ takes it as the virtual host.
    pub host: String,
    /// The user name. `None` if CONNECT carries no login.
    pub login: Option<String>,
    /// The secret of that user.
    pub passcode: Option<Passcode>,
    /// The name of this node. `None` if this process is not a node of the mesh.
    pub node: Option<String>,
}

impl Login {
    /// Reads the login of `node` at `upstream`, with the passcode that the file has now.
    pub async fn read(upstream: &StompUpstream, node: Option<&str>) -> Result<Self, PasscodeError> {
        let passcode = match &upstream.passcode_file {
            Some(file) => Some(passcode::read(file).await?),
            None => None,
        };
        let host = upstream.vhost.clone();
        let login = upstream.login.clone();
        let node = node.map(str::to_owned);
        Ok(Self { host, login, passcode, node })
    }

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
    pub(super) fn values(&self) -> impl Iterator<Item = (&'static str, &str)> {
        let login = self.login.as_deref().map(|login| ("login", login));
        let passcode = self.passcode.as_ref().map(Passcode::expose).map(|passcode| ("passcode", passcode));
        [("host", self.host.as_str())].into_iter().chain(login).chain(passcode)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_passcode_is_not_shown() {
        let login = Login {
            host: "/".into(),
            login: Some("u".into()),
            passcode: Some(Passcode::new("secret")),
            node: None,
        };
        assert!(!format!("{login:?}").contains("secret"));
    }

    #[test]
    fn a_passcode_is_tried_without_the_blanks_around_it_first() {
        let tried = |written: &str| {
            let login =
                Login { host: "/".into(), login: None, passcode: Some(Passcode::new(written)), node: None };
            login.ways().into_iter().filter_map(|(login, _)| login.passcode).collect::<Vec<_>>()
        };
        assert_eq!(tried("secret"), [Passcode::new("secret")]);
        assert_eq!(tried("\u{feff}secret "), ["secret", "\u{feff}secret "].map(Passcode::new));
    }
}
