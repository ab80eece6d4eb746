//! Parses outbound connection settings: login, passcode file and TLS. A link may override its broker's settings.

use std::path::PathBuf;

use super::section::{Key, Section, Shape};
use super::tls;
use super::value::{Checked, Reported, Value};
use crate::model::{StompUpstream, TlsClient};

pub(crate) const LOGIN: Key = Key::new("login", Shape::Text, "The login for the remote server.");

pub(crate) const PASSCODE_FILE: Key = Key::new(
    "passcode_file",
    Shape::Text,
    "A file whose first line is the passcode. It is read on every connection attempt.",
);

/// The client-only `tls` key, for sections without listeners.
pub(crate) const TLS: Key =
    Key::new("tls", Shape::Map(tls::CLIENT_KEYS), "The trusted CAs, and the client certificate for mTLS.");

pub(crate) const PREFER_FIRST: Key = Key::new(
    "prefer_first",
    Shape::Flag,
    "Fail back to the first address as soon as it accepts connections again. Default: false.",
);

/// The connection settings of a link, a `collect` entry or a consumer. They override the upstream node's settings.
pub(crate) struct DialDraft<'c> {
    /// The map that contains the settings.
    pub(crate) section: Section<'c>,
    pub(crate) credentials: Checked<Credentials>,
    pub(crate) tls: Checked<TlsClient>,
    /// Whether a listener may also use `tls`, in which case the key is not reported as unused.
    pub(crate) is_tls_shared: bool,
    pub(crate) prefer_first: Option<bool>,
}

impl<'c> DialDraft<'c> {
    pub(crate) fn read(
        section: &Section<'c>,
        read_tls: impl FnOnce(&Value<'c>) -> Checked<TlsClient>,
    ) -> Self {
        Self {
            section: section.clone(),
            credentials: Credentials::read(section),
            tls: section.read("tls", read_tls).map(Option::unwrap_or_default),
            is_tls_shared: false,
            prefer_first: section.value("prefer_first", Value::flag),
        }
    }
}

/// The credentials in a section.
#[derive(Clone)]
pub(crate) struct Credentials {
    pub(crate) login: Option<String>,
    pub(crate) passcode_file: Option<PathBuf>,
}

impl Credentials {
    pub(crate) fn read(section: &Section<'_>) -> Checked<Credentials> {
        let login = section.read("login", Value::string);
        let passcode_file = section.read("passcode_file", Value::file);
        Ok(Credentials { login: login?, passcode_file: passcode_file? })
    }

    /// The credentials for an HTTP server. A passcode without a login is a bearer token.
    pub(crate) fn for_http(self, section: &Section<'_>) -> Checked<Credentials> {
        if self.login.is_some() && self.passcode_file.is_none() {
            return Err(given_without(section, "login", "passcode_file"));
        }
        Ok(self)
    }

    /// Overrides the credentials of `upstream` with those from `section`. STOMP requires a login with a passcode.
    pub(crate) fn override_in(self, upstream: &mut StompUpstream, section: &Section<'_>) -> Checked<()> {
        if self.login.is_some() && self.passcode_file.is_none() && upstream.passcode_file.is_some() {
            let message = "overrides the broker's login but not its passcode";
            return Err(section.fault("login", message, "add a `passcode_file` for the new login"));
        }

        if self.login.is_some() {
            upstream.login = self.login;
        }
        if self.passcode_file.is_some() {
            upstream.passcode_file = self.passcode_file;
        }

        if upstream.login.is_none() && upstream.passcode_file.is_some() {
            return Err(given_without(section, "passcode_file", "login"));
        }
        Ok(())
    }
}

/// Reports that `key` is set without `required_key`.
pub(crate) fn given_without(section: &Section<'_>, key: &str, required_key: &str) -> Reported {
    section.fault(key, format!("is set without a `{required_key}`"), format!("add the `{required_key}`"))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::model::Upstream;
    use crate::tests::{check, check_agent};
    use crate::{Mesh, Topology};

    fn mesh_text(broker: &str, link: &str) -> String {
        format!(
            "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq], {broker} }} }}\nagents: {{ a: {{ forward: {{ to: eu, {link} }} }} }}"
        )
    }

    fn login(mesh: &Mesh) -> (Option<&str>, Option<&Path>) {
        let Upstream::Stomp(upstream) = &mesh.agents[0].forward[0].upstream else { panic!() };
        (upstream.login.as_deref(), upstream.passcode_file.as_deref())
    }

    fn check_login(broker: &str, link: &str, expected: (&str, &str)) {
        let mesh = Topology::parse(&mesh_text(broker, link)).unwrap_or_else(|errors| panic!("{errors}"));
        assert_eq!(login(&mesh), (Some(expected.0), Some(Path::new(expected.1))));
    }

    #[test]
    fn a_link_uses_the_login_of_its_broker_unless_it_has_its_own() {
        let broker = "login: all, passcode_file: /all";
        check_login(broker, "", ("all", "/all"));
        check_login(broker, "login: own, passcode_file: /own", ("own", "/own"));
        check_login(broker, "passcode_file: /own", ("all", "/own"));
        check_login("login: all", "passcode_file: /own", ("all", "/own"));
        check_login("vhost: x", "login: own, passcode_file: /own", ("own", "/own"));
    }

    #[test]
    fn a_passcode_without_a_login_is_an_error() {
        let fix = "is set without a `login`; add the `login`";
        check(
            &mesh_text("passcode_file: /x", "login: a, passcode_file: /y"),
            &format!("line 2: brokers.eu.passcode_file: {fix}"),
        );
        check_agent(
            "forward: { to: eu, passcode_file: /x }",
            &format!("line 4: agents.a.forward.passcode_file: {fix}"),
        );
    }

    #[test]
    fn a_login_does_not_inherit_the_passcode_of_another() {
        check(
            &mesh_text("login: all, passcode_file: /all", "login: own"),
            "line 3: agents.a.forward.login: overrides the broker's login but not its passcode; add a `passcode_file` \
             for the new login",
        );
    }

    #[test]
    fn a_path_is_absolute() {
        let message = "is a relative path; use an absolute path (`~` and `$` are not expanded)";
        for path in ["eu.passcode", "~/eu.passcode", "$CREDENTIALS_DIRECTORY/eu"] {
            check_agent(
                &format!("forward: {{ to: eu, login: x, passcode_file: {path} }}"),
                &format!("line 4: agents.a.forward.passcode_file: `{path}` {message}"),
            );
        }
        check_agent("spool: { dir: spool }", &format!("line 4: agents.a.spool.dir: `spool` {message}"));
    }

    #[test]
    fn a_path_with_two_dots_is_an_error() {
        check_agent(
            "spool: { dir: /var/lib/../x }",
            "line 4: agents.a.spool.dir: `/var/lib/../x` contains `..`; use a path without `..`",
        );
    }
}
