//! Authentication and authorization of an agent's users, independent of STOMP.
//!
//! At CONNECT a session presents a [`LoginAttempt`]: a login and passcode, or a client certificate.
//! [`UserDirectory::authenticate`] returns its [`Permissions`], which the session checks on each SEND and SUBSCRIBE.
//! [`DeclaredPeers`] decides whether its `packetboat-*` headers are trusted.
//!
//! Passcodes are stored as argon2 hashes (`stored_hash`, `hash_file`), which are deliberately slow to verify. `checker`
//! limits the number of running and queued checks, `passcode_cache` avoids most checks, and `login_backoff` delays
//! attempts after failed logins. A cached correct passcode bypasses the backoff, so an attacker cannot lock out
//! producers at the same address. To prevent user enumeration, an unknown login costs as much as a known one and gets
//! the same response. No log line, error or `Debug` output contains a secret.

mod checker;
mod error;
mod hash_file;
mod keyed_hash;
mod login_backoff;
mod passcode_cache;
mod peers;
mod permissions;
mod stored_hash;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use tokio::time::sleep;
use topology::model::{PasscodeHashSetting, User};

use crate::clients::network::client_network;

pub use error::AuthenticationError;
pub use hash_file::{UserWithUnusableHashFile, check_hash_file};
pub use peers::{DeclaredPeers, NodeImpersonationError, TrustedPeer};
pub use permissions::Permissions;
pub(crate) use stored_hash::ParsePasscodeHashError;
#[cfg(any(test, feature = "test-util"))]
pub use stored_hash::quick_hash;
pub use stored_hash::{hash_passcode, is_hash_of_passcode};

use checker::{PasscodeChecker, VerifyPasscodeFn};
use hash_file::PasscodeHashFile;
use keyed_hash::{HmacKey, HmacTag};
use login_backoff::{LoginBackoff, LoginBackoffScope, REJECTION_DELAY};
use passcode_cache::{CorrectPasscodeCache, WrongPasscodeCache};
use stored_hash::StoredPasscodeHash;

/// How often hash files are checked in the absence of logins.
const HASH_FILE_POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The users of one agent. Cheap to clone. All listeners share one instance, and therefore the login limits.
#[derive(Clone)]
pub struct UserDirectory(
    /// `None` if there are no users.
    Option<Arc<Authenticator>>,
);

struct Authenticator {
    users: Vec<UserAccount>,
    key: HmacKey,
    checker: PasscodeChecker,
    backoff: Arc<LoginBackoff>,
    wrong_passcodes: Arc<WrongPasscodeCache>,
}

#[derive(Debug)]
struct UserAccount {
    login: String,
    certificate_name: Option<String>,
    passcode: PasscodeHashSource,
    permissions: Permissions,
    passcode_cache: Arc<CorrectPasscodeCache>,
}

/// The source of a user's passcode hash.
#[derive(Debug)]
enum PasscodeHashSource {
    None,
    /// The hash is inline in the topology.
    Inline(Arc<StoredPasscodeHash>),
    File(Box<PasscodeHashFile>),
}

/// The identity that a session claims. Does not implement `Debug`, which would leak the passcode.
#[derive(Clone, Copy)]
pub struct LoginAttempt<'a> {
    /// The `login` header from CONNECT. An empty value is treated as missing.
    pub login: Option<&'a [u8]>,
    /// The `passcode` header from CONNECT.
    pub passcode: Option<&'a [u8]>,
    /// The names in the client's verified certificate. Empty if there is none.
    pub certificate_names: &'a [String],
    /// The client's address.
    pub peer: IpAddr,
}

/// An owned copy of the login and passcode, for a session that releases the CONNECT frame before it is admitted.
/// `Debug` omits the passcode.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct PresentedCredentials {
    /// The `login` header.
    pub login: Option<Vec<u8>>,
    /// The `passcode` header.
    pub passcode: Option<Vec<u8>>,
}

/// The result of a successful authentication. Its `Debug` output contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthenticatedUser {
    /// The session's permissions.
    pub permissions: Permissions,
    /// The stored hash that the passcode matched. `None` if no passcode was needed.
    passcode_hash: Option<Arc<StoredPasscodeHash>>,
}

/// An error while loading the users of a topology.
#[derive(Debug, thiserror::Error)]
pub enum LoadUsersError {
    /// A user's passcode hash is invalid.
    #[error("the passcode_hash of user {login:?} {error}")]
    InvalidHash {
        /// The login of the user.
        login: String,
        /// The problem with the hash.
        error: ParsePasscodeHashError,
    },
    /// The system's random number generator failed.
    #[error("cannot generate a random key")]
    Random(#[from] getrandom::Error),
}

/// The hash to check a passcode against.
struct PasscodeCheckTarget<'a> {
    /// `None` if there is no user with this login and a usable hash. The check still runs, so that timing does not
    /// reveal this.
    user: Option<&'a UserAccount>,
    hash: Arc<StoredPasscodeHash>,
    /// The keyed hash of login, stored hash and passcode.
    tag: HmacTag,
}

impl UserDirectory {
    /// Creates the users of an agent. Without any user, everybody is admitted.
    pub fn new(users: &[User], clock: Clock) -> Result<Self, LoadUsersError> {
        Self::with_verifier(users, &clock, Arc::new(StoredPasscodeHash::verify_passcode))
    }

    /// Admits everybody.
    pub fn without_authentication() -> Self {
        Self(None)
    }

    /// Returns the users of a reloaded topology, preserving cached passcodes and failed-login state.
    pub fn reload(&self, users: &[User], clock: &Clock) -> Result<Self, LoadUsersError> {
        if users.is_empty() {
            return Ok(Self::without_authentication());
        }
        let Some(previous) = &self.0 else {
            return Self::new(users, clock.clone());
        };

        let mut accounts = Vec::new();
        for user in users {
            let mut account = UserAccount::new(user, clock)?;
            if let Some(old_account) = previous.find_by_login(user.login.as_bytes()) {
                account.passcode_cache = Arc::clone(&old_account.passcode_cache);
            }
            accounts.push(account);
        }

        let authenticator = Authenticator {
            users: accounts,
            key: previous.key.clone(),
            checker: previous.checker.clone(),
            backoff: Arc::clone(&previous.backoff),
            wrong_passcodes: Arc::clone(&previous.wrong_passcodes),
        };
        Ok(Self(Some(Arc::new(authenticator))))
    }

    fn with_verifier(
        users: &[User],
        clock: &Clock,
        verify: VerifyPasscodeFn,
    ) -> Result<Self, LoadUsersError> {
        if users.is_empty() {
            return Ok(Self::without_authentication());
        }

        let authenticator = Authenticator {
            users: users
                .iter()
                .map(|user| UserAccount::new(user, clock))
                .collect::<Result<_, _>>()?,
            key: HmacKey::generate()?,
            checker: PasscodeChecker::new(verify),
            backoff: Arc::default(),
            wrong_passcodes: Arc::default(),
        };
        Ok(Self(Some(Arc::new(authenticator))))
    }

    /// Polls the hash files, so that an error is reported before the user's next login.
    pub async fn poll_hash_files(self) {
        loop {
            for file in self.hash_files() {
                file.load_or_log_error().await;
            }
            sleep(HASH_FILE_POLL_INTERVAL).await;
        }
    }

    /// Returns the users whose hash files were unusable when last read.
    pub fn users_with_unusable_hash_file(&self) -> Vec<UserWithUnusableHashFile> {
        self.hash_files()
            .filter_map(PasscodeHashFile::user_if_file_unusable)
            .collect()
    }

    fn hash_files(&self) -> impl Iterator<Item = &PasscodeHashFile> {
        let users = match &self.0 {
            Some(authenticator) => authenticator.users.as_slice(),
            None => &[],
        };
        users.iter().filter_map(|user| match &user.passcode {
            PasscodeHashSource::File(file) => Some(&**file),
            _ => None,
        })
    }

    /// Authenticates a session. This can take several seconds, because checks may be queued and attempts after a
    /// failure are delayed. Cancel-safe.
    pub async fn authenticate(
        &self,
        attempt: LoginAttempt<'_>,
    ) -> Result<AuthenticatedUser, AuthenticationError> {
        let Some(authenticator) = &self.0 else {
            return Ok(AuthenticatedUser {
                permissions: Permissions::unrestricted(),
                passcode_hash: None,
            });
        };

        let login = attempt.login.filter(|login| !login.is_empty());
        if let Some(user) = authenticator.find_by_certificate(login, attempt.certificate_names) {
            return Ok(user.to_authenticated(None));
        }

        let (Some(login), Some(passcode)) = (login, attempt.passcode) else {
            return Err(AuthenticationError::MissingCredentials);
        };
        authenticator
            .authenticate_with_passcode(login, passcode, client_network(attempt.peer))
            .await
    }

    /// Re-authenticates an open session after a reload. Succeeds if its user still has the same passcode, or a
    /// certificate in `certificate_names`. The permissions may have changed.
    pub async fn reauthenticate(
        &self,
        previous: &AuthenticatedUser,
        certificate_names: &[String],
    ) -> Result<AuthenticatedUser, AuthenticationError> {
        let login = previous.permissions.login();
        let Some(authenticator) = &self.0 else {
            return match login {
                // The session's user has been removed.
                Some(_) => Err(AuthenticationError::UserChanged),
                None => Ok(previous.clone()),
            };
        };

        let login = login.ok_or(AuthenticationError::MissingCredentials)?;
        let user = authenticator
            .find_by_login(login.as_bytes())
            .ok_or(AuthenticationError::UserChanged)?;
        let has_same_credentials = match &previous.passcode_hash {
            Some(previous_hash) => user.load_passcode_hash().await.as_ref() == Some(previous_hash),
            None => user.has_certificate(certificate_names),
        };
        if !has_same_credentials {
            return Err(AuthenticationError::UserChanged);
        }

        Ok(user.to_authenticated(previous.passcode_hash.clone()))
    }
}

impl Authenticator {
    fn find_by_login(&self, login: &[u8]) -> Option<&UserAccount> {
        self.users.iter().find(|user| user.login.as_bytes() == login)
    }

    /// Returns the first user whose certificate is among `names`. If the session sent a login, it must be
    /// that user's.
    fn find_by_certificate(&self, login: Option<&[u8]>, names: &[String]) -> Option<&UserAccount> {
        self.users.iter().find(|user| {
            let login_matches = login.is_none_or(|login| login == user.login.as_bytes());
            login_matches && user.has_certificate(names)
        })
    }

    async fn authenticate_with_passcode(
        &self,
        login: &[u8],
        passcode: &[u8],
        network: IpAddr,
    ) -> Result<AuthenticatedUser, AuthenticationError> {
        let login_scope = LoginBackoffScope::from_login(network, self.key.compute_tag(&[b"login", login]));
        let network_scope = LoginBackoffScope::from_network(network);
        let scopes = [login_scope, network_scope];

        // A cached result needs no check, and bypasses the backoff.
        let may_be_guess = self.backoff.has_recent_failures(&login_scope);
        if let Some(candidate) = self.load_user_hash_or_dummy(login, passcode).await {
            if let Some(user) = candidate.user {
                let is_cached = if may_be_guess {
                    user.passcode_cache.look_up_rate_limited(&candidate.tag)
                } else {
                    user.passcode_cache.contains(&candidate.tag)
                };
                if is_cached {
                    return Ok(user.to_authenticated(Some(candidate.hash)));
                }
            }

            if self.wrong_passcodes.contains(&candidate.tag) {
                sleep(REJECTION_DELAY).await;
                return Err(AuthenticationError::InvalidCredentials);
            }
        }

        self.backoff.reserve_and_wait_for_attempt(&scopes).await?;

        // The hash may have changed during the wait.
        let Some(candidate) = self.load_user_hash_or_dummy(login, passcode).await else {
            self.backoff.record_failure(&scopes);
            return Err(AuthenticationError::InvalidCredentials);
        };

        let has_recent_failures = self.backoff.has_recent_failures(&network_scope);
        let is_match = self
            .checker
            .verify_passcode(candidate.tag, network, has_recent_failures, &candidate.hash, passcode)
            .await?;
        match candidate.user {
            Some(user) if is_match => {
                user.passcode_cache.replace(candidate.tag);
                self.backoff.record_success(&scopes);
                Ok(user.to_authenticated(Some(candidate.hash)))
            }
            _ => {
                self.wrong_passcodes.insert(candidate.tag);
                self.backoff.record_failure(&scopes);
                Err(AuthenticationError::InvalidCredentials)
            }
        }
    }

    /// Returns the user with this login and its hash. If either is missing, returns a dummy hash that matches no
    /// passcode and costs as much to check as the first usable hash. Returns `None` if no user has a usable hash.
    async fn load_user_hash_or_dummy(
        &self,
        login: &[u8],
        passcode: &[u8],
    ) -> Option<PasscodeCheckTarget<'_>> {
        let tag = |hash: &StoredPasscodeHash| {
            self.key
                .compute_tag(&[b"passcode", login, hash.to_phc_string().as_bytes(), passcode])
        };

        if let Some(user) = self.find_by_login(login)
            && let Some(hash) = user.load_passcode_hash().await
        {
            return Some(PasscodeCheckTarget { user: Some(user), tag: tag(&hash), hash });
        }

        for user in &self.users {
            if let Some(hash) = user.load_passcode_hash().await {
                let hash = Arc::new(hash.to_unmatchable_hash());
                return Some(PasscodeCheckTarget { user: None, tag: tag(&hash), hash });
            }
        }
        None
    }
}

impl UserAccount {
    fn new(user: &User, clock: &Clock) -> Result<Self, LoadUsersError> {
        let login = user.login.clone();
        let passcode = match &user.passcode {
            None => PasscodeHashSource::None,
            Some(PasscodeHashSetting::Text(text)) => match StoredPasscodeHash::parse(text) {
                Ok(hash) => PasscodeHashSource::Inline(Arc::new(hash)),
                Err(error) => return Err(LoadUsersError::InvalidHash { login, error }),
            },
            Some(PasscodeHashSetting::File(path)) => PasscodeHashSource::File(Box::new(
                PasscodeHashFile::new(login.clone(), path.clone(), clock.clone()),
            )),
        };

        Ok(Self {
            login,
            certificate_name: user.certificate.clone(),
            passcode,
            permissions: Permissions::from_user(user),
            passcode_cache: Arc::default(),
        })
    }

    fn to_authenticated(&self, passcode_hash: Option<Arc<StoredPasscodeHash>>) -> AuthenticatedUser {
        AuthenticatedUser { permissions: self.permissions.clone(), passcode_hash }
    }

    fn has_certificate(&self, names: &[String]) -> bool {
        self.certificate_name
            .as_ref()
            .is_some_and(|certificate| names.contains(certificate))
    }

    /// The hash of the passcode. `None` if there is none, or if its file cannot be used now.
    async fn load_passcode_hash(&self) -> Option<Arc<StoredPasscodeHash>> {
        match &self.passcode {
            PasscodeHashSource::None => None,
            PasscodeHashSource::Inline(hash) => Some(Arc::clone(hash)),
            PasscodeHashSource::File(file) => file.load_or_log_error().await,
        }
    }
}

impl PresentedCredentials {
    /// Combines the credentials with the certificate names and the peer address into a login attempt.
    pub fn as_login_attempt<'a>(&'a self, certificate_names: &'a [String], peer: IpAddr) -> LoginAttempt<'a> {
        LoginAttempt {
            login: self.login.as_deref(),
            passcode: self.passcode.as_deref(),
            certificate_names,
            peer,
        }
    }
}

impl fmt::Debug for UserDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = self.0.as_ref().map(|authenticator| &authenticator.users);
        f.debug_tuple("UserDirectory").field(&users).finish()
    }
}

impl fmt::Debug for PresentedCredentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let login = self.login.as_deref().map(String::from_utf8_lossy);
        f.debug_struct("PresentedCredentials")
            .field("login", &login)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
