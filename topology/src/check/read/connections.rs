//! Parses outbound connection settings: login, passcode file and TLS. A link may override its broker's settings.

use std::path::PathBuf;

use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::tls;
use super::value::{ConfigCheckResult, ConfigValue, ReportedConfigError};
use crate::model::{StompUpstream, TlsClientSettings};

pub(crate) const LOGIN: ConfigKeySpec =
    ConfigKeySpec::new("login", ConfigValueType::Text, "The login for the remote server.");

pub(crate) const PASSCODE_FILE: ConfigKeySpec = ConfigKeySpec::new(
    "passcode_file",
    ConfigValueType::Text,
    "A file whose first line is the passcode. It is read on every connection attempt.",
);

/// The client-only `tls` key, for sections without listeners.
pub(crate) const TLS: ConfigKeySpec = ConfigKeySpec::new(
    "tls",
    ConfigValueType::Map(tls::CLIENT_KEYS),
    "The trusted CAs, and the client certificate for mTLS.",
);

pub(crate) const PREFER_FIRST: ConfigKeySpec = ConfigKeySpec::new(
    "prefer_first",
    ConfigValueType::Flag,
    "Fail back to the first address as soon as it accepts connections again. Default: false.",
);

/// The connection settings of a link, a `collect` entry or a consumer. They override the upstream node's settings.
pub(crate) struct ConnectionSettingsDraft<'c> {
    /// The map that contains the settings.
    pub(crate) section: ConfigSection<'c>,
    pub(crate) credentials: ConfigCheckResult<CredentialSettings>,
    pub(crate) tls: ConfigCheckResult<TlsClientSettings>,
    /// Whether a listener may also use `tls`, in which case the key is not reported as unused.
    pub(crate) is_tls_shared: bool,
    pub(crate) prefer_first: Option<bool>,
}

impl<'c> ConnectionSettingsDraft<'c> {
    pub(crate) fn read(
        section: &ConfigSection<'c>,
        read_tls: impl FnOnce(&ConfigValue<'c>) -> ConfigCheckResult<TlsClientSettings>,
    ) -> Self {
        Self {
            section: section.clone(),
            credentials: CredentialSettings::read(section),
            tls: section.read("tls", read_tls).map(Option::unwrap_or_default),
            is_tls_shared: false,
            prefer_first: section.read_if_valid("prefer_first", ConfigValue::read_bool),
        }
    }
}

/// The credentials in a section.
#[derive(Clone)]
pub(crate) struct CredentialSettings {
    pub(crate) login: Option<String>,
    pub(crate) passcode_file: Option<PathBuf>,
}

impl CredentialSettings {
    pub(crate) fn read(section: &ConfigSection<'_>) -> ConfigCheckResult<CredentialSettings> {
        let login = section.read("login", ConfigValue::read_string);
        let passcode_file = section.read("passcode_file", ConfigValue::read_absolute_path);
        Ok(CredentialSettings { login: login?, passcode_file: passcode_file? })
    }

    /// The credentials for an HTTP server. A passcode without a login is a bearer token.
    pub(crate) fn validate_for_http(
        self,
        section: &ConfigSection<'_>,
    ) -> ConfigCheckResult<CredentialSettings> {
        if self.login.is_some() && self.passcode_file.is_none() {
            return Err(report_missing_companion_key(section, "login", "passcode_file"));
        }
        Ok(self)
    }

    /// Overrides the credentials of `upstream` with those from `section`. STOMP requires a login with a passcode.
    pub(crate) fn apply_to_upstream(
        self,
        upstream: &mut StompUpstream,
        section: &ConfigSection<'_>,
    ) -> ConfigCheckResult<()> {
        if self.login.is_some() && self.passcode_file.is_none() && upstream.passcode_file.is_some() {
            let message = "overrides the broker's login but not its passcode";
            return Err(section.report_key_error(
                "login",
                message,
                "add a `passcode_file` for the new login",
            ));
        }

        if self.login.is_some() {
            upstream.login = self.login;
        }
        if self.passcode_file.is_some() {
            upstream.passcode_file = self.passcode_file;
        }

        if upstream.login.is_none() && upstream.passcode_file.is_some() {
            return Err(report_missing_companion_key(section, "passcode_file", "login"));
        }
        Ok(())
    }
}

/// Reports that `key` is set without `required_key`.
pub(crate) fn report_missing_companion_key(
    section: &ConfigSection<'_>,
    key: &str,
    required_key: &str,
) -> ReportedConfigError {
    section.report_key_error(
        key,
        format!("is set without a `{required_key}`"),
        format!("add the `{required_key}`"),
    )
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use crate::model::Upstream;
    use crate::tests::{assert_agent_errors, assert_errors};
    use crate::{Mesh, Topology};

    fn mesh_text(broker: &str, link: &str) -> String {
        format!(
            "mesh: m\nbrokers: {{ eu: {{ urls: [stomp://mq], {broker} }} }}\nagents: {{ a: {{ forward: {{ to: eu, {link} }} }} }}"
        )
    }

    fn login(mesh: &Mesh) -> (Option<&str>, Option<&Path>) {
        let Upstream::Stomp(upstream) = &mesh.agents[0].forward[0].upstream else {
            panic!()
        };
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
        assert_errors(
            &mesh_text("passcode_file: /x", "login: a, passcode_file: /y"),
            &format!("line 2: brokers.eu.passcode_file: {fix}"),
        );
        assert_agent_errors(
            "forward: { to: eu, passcode_file: /x }",
            &format!("line 4: agents.a.forward.passcode_file: {fix}"),
        );
    }

    #[test]
    fn a_login_does_not_inherit_the_passcode_of_another() {
        assert_errors(
            &mesh_text("login: all, passcode_file: /all", "login: own"),
            "line 3: agents.a.forward.login: overrides the broker's login but not its passcode; add a `passcode_file` \
             for the new login",
        );
    }

    #[test]
    fn a_path_is_absolute() {
        let message = "is a relative path; use an absolute path (`~` and `$` are not expanded)";
        for path in ["eu.passcode", "~/eu.passcode", "$CREDENTIALS_DIRECTORY/eu"] {
            assert_agent_errors(
                &format!("forward: {{ to: eu, login: x, passcode_file: {path} }}"),
                &format!("line 4: agents.a.forward.passcode_file: `{path}` {message}"),
            );
        }
        assert_agent_errors(
            "spool: { dir: spool }",
            &format!("line 4: agents.a.spool.dir: `spool` {message}"),
        );
    }

    #[test]
    fn a_path_with_two_dots_is_an_error() {
        assert_agent_errors(
            "spool: { dir: /var/lib/../x }",
            "line 4: agents.a.spool.dir: `/var/lib/../x` contains `..`; use a path without `..`",
        );
    }
}
