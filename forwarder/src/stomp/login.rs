//! The login of this process at an upstream.

use topology::model::StompUpstream;

use crate::dial::passcode::{self, Passcode, PasscodeError};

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
