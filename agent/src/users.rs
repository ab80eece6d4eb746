//! Authentication and authorization of an agent's users, independent of STOMP.
//!
//! At CONNECT a session presents a [`Claim`]: a login and passcode, or a client certificate. [`Users::admit`] returns
//! its [`Permissions`], which the session checks on each SEND and SUBSCRIBE. [`Peers`] decides whether its
//! `packetboat-*` headers are trusted.
//!
//! Passcodes are stored as argon2 hashes (`stored_hash`, `hash_file`), which are deliberately slow to verify. `checker`
//! limits the number of running and queued checks, `passcode_cache` avoids most checks, and `login_backoff` delays
//! attempts after failed logins. A cached correct passcode bypasses the backoff, so an attacker cannot lock out
//! producers at the same address. To prevent user enumeration, an unknown login costs as much as a known one and gets
//! the same response. No log line, error or `Debug` output contains a secret.

mod checker;
mod denied;
mod hash_file;
mod keyed;
mod peers;
mod penalties;
mod permissions;
mod remembered;
mod stored_hash;

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use forwarder::Clock;
use tokio::time::sleep;
use topology::model::{PasscodeHash, User};

use crate::clients::network::network;

pub use denied::Denied;
pub(crate) use hash_file::{LockedOutUser, check_hash_file};
pub(crate) use peers::own_metrics;
pub use peers::{OtherNode, Peers, TrustedPeer};
pub use permissions::Permissions;
pub(crate) use stored_hash::hash_passcode;
#[cfg(test)]
pub(crate) use stored_hash::tests::quick_hash;
pub use stored_hash::{HashFault, MakeError};

use checker::{CheckPasscode, PasscodeChecker};
use hash_file::HashFile;
use keyed::{Key, Tag};
use penalties::{LoginSource, Penalties, REFUSED_AFTER};
use remembered::{Remembered, WrongPasscodes};
use stored_hash::StoredHash;

/// How often hash files are checked in the absence of logins.
const POLL_EVERY: Duration = Duration::from_secs(10);

/// The users of one agent. Cheap to clone. All listeners share one instance, and therefore the login limits.
#[derive(Clone)]
pub struct Users(
    /// `None` if there are no users.
    Option<Arc<LoginRules>>,
);

struct LoginRules {
    users: Vec<KnownUser>,
    key: Key,
    checker: PasscodeChecker,
    penalties: Arc<Penalties>,
    wrong: Arc<WrongPasscodes>,
}

#[derive(Debug)]
struct KnownUser {
    login: String,
    certificate: Option<String>,
    passcode: UserPasscode,
    permissions: Permissions,
    remembered: Arc<Remembered>,
}

/// The source of a user's passcode hash.
#[derive(Debug)]
enum UserPasscode {
    None,
    /// The hash is inline in the topology.
    Fixed(Arc<StoredHash>),
    File(Box<HashFile>),
}

/// The identity that a session claims. Does not implement `Debug`, which would leak the passcode.
#[derive(Clone, Copy)]
pub struct Claim<'a> {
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
pub struct Credentials {
    /// The `login` header.
    pub login: Option<Vec<u8>>,
    /// The `passcode` header.
    pub passcode: Option<Vec<u8>>,
}

/// The result of a successful authentication. Its `Debug` output contains no secrets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admission {
    /// The session's permissions.
    pub permissions: Permissions,
    /// The stored hash that the passcode matched. `None` if no passcode was needed.
    passcode: Option<Arc<StoredHash>>,
}

/// An error while loading the users of a topology.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    /// A user's passcode hash is invalid.
    #[error("the passcode_hash of user {login:?} {error}")]
    Hash {
        /// The login of the user.
        login: String,
        /// The problem with the hash.
        error: HashFault,
    },
    /// The system's random number generator failed.
    #[error("cannot generate a random key")]
    Random(#[from] getrandom::Error),
}

/// The hash to check a passcode against.
struct PasscodeCandidate<'a> {
    /// `None` if there is no user with this login and a usable hash. The check still runs, so that timing does not
    /// reveal this.
    user: Option<&'a KnownUser>,
    hash: Arc<StoredHash>,
    /// The keyed hash of login, stored hash and passcode.
    tag: Tag,
}

impl Users {
    /// Creates the users of an agent. Without any user, everybody is admitted.
    pub fn new(users: &[User], clock: Clock) -> Result<Self, UsersError> {
        Self::with_check(users, &clock, Arc::new(StoredHash::fits))
    }

    /// Admits everybody.
    pub fn everybody() -> Self {
        Self(None)
    }

    /// Returns the users of a reloaded topology, preserving cached passcodes and failed-login state.
    pub(crate) fn reload(&self, users: &[User], clock: &Clock) -> Result<Self, UsersError> {
        if users.is_empty() {
            return Ok(Self::everybody());
        }
        let Some(previous) = &self.0 else {
            return Self::new(users, clock.clone());
        };

        let mut accounts = Vec::new();
        for user in users {
            let mut account = KnownUser::new(user, clock)?;
            if let Some(old_account) = previous.find_by_login(user.login.as_bytes()) {
                account.remembered = Arc::clone(&old_account.remembered);
            }
            accounts.push(account);
        }

        let authenticator = LoginRules {
            users: accounts,
            key: previous.key.clone(),
            checker: previous.checker.clone(),
            penalties: Arc::clone(&previous.penalties),
            wrong: Arc::clone(&previous.wrong),
        };
        Ok(Self(Some(Arc::new(authenticator))))
    }

    fn with_check(users: &[User], clock: &Clock, verify: CheckPasscode) -> Result<Self, UsersError> {
        if users.is_empty() {
            return Ok(Self::everybody());
        }

        let authenticator = LoginRules {
            users: users.iter().map(|user| KnownUser::new(user, clock)).collect::<Result<_, _>>()?,
            key: Key::draw()?,
            checker: PasscodeChecker::new(verify),
            penalties: Arc::default(),
            wrong: Arc::default(),
        };
        Ok(Self(Some(Arc::new(authenticator))))
    }

    /// Polls the hash files, so that an error is reported before the user's next login.
    pub(crate) async fn poll_hash_files(self) {
        loop {
            for file in self.hash_files() {
                file.hash().await;
            }
            sleep(POLL_EVERY).await;
        }
    }

    /// Returns the users whose hash files were unusable when last read.
    pub(crate) fn locked_out(&self) -> Vec<LockedOutUser> {
        self.hash_files().filter_map(HashFile::locked_out).collect()
    }

    fn hash_files(&self) -> impl Iterator<Item = &HashFile> {
        let users = match &self.0 {
            Some(authenticator) => authenticator.users.as_slice(),
            None => &[],
        };
        users.iter().filter_map(|user| match &user.passcode {
            UserPasscode::File(file) => Some(&**file),
            _ => None,
        })
    }

    /// Authenticates a session. This can take several seconds, because checks may be queued and attempts after a
    /// failure are delayed. Cancel-safe.
    pub async fn admit(&self, attempt: Claim<'_>) -> Result<Admission, Denied> {
        let Some(authenticator) = &self.0 else {
            return Ok(Admission { permissions: Permissions::of_everybody(), passcode: None });
        };

        let login = attempt.login.filter(|login| !login.is_empty());
        if let Some(user) = authenticator.by_certificate(login, attempt.certificate_names) {
            return Ok(user.admitted(None));
        }

        let (Some(login), Some(passcode)) = (login, attempt.passcode) else {
            return Err(Denied::Anonymous);
        };
        authenticator.by_passcode(login, passcode, network(attempt.peer)).await
    }

    /// Re-authenticates an open session after a reload. Succeeds if its user still has the same passcode, or a
    /// certificate in `certificate_names`. The permissions may have changed.
    pub async fn admit_again(
        &self,
        previous: &Admission,
        certificate_names: &[String],
    ) -> Result<Admission, Denied> {
        let login = previous.permissions.login();
        let Some(authenticator) = &self.0 else {
            return match login {
                // The session's user has been removed.
                Some(_) => Err(Denied::Changed),
                None => Ok(previous.clone()),
            };
        };

        let login = login.ok_or(Denied::Anonymous)?;
        let user = authenticator.find_by_login(login.as_bytes()).ok_or(Denied::Changed)?;
        let has_same_credentials = match &previous.passcode {
            Some(previous_hash) => user.hash().await.as_ref() == Some(previous_hash),
            None => user.has_certificate(certificate_names),
        };
        if !has_same_credentials {
            return Err(Denied::Changed);
        }

        Ok(user.admitted(previous.passcode.clone()))
    }
}

impl LoginRules {
    fn find_by_login(&self, login: &[u8]) -> Option<&KnownUser> {
        self.users.iter().find(|user| user.login.as_bytes() == login)
    }

    /// Returns the first user whose certificate is among `names`. If the session sent a login, it must be
    /// that user's.
    fn by_certificate(&self, login: Option<&[u8]>, names: &[String]) -> Option<&KnownUser> {
        self.users.iter().find(|user| {
            let login_matches = login.is_none_or(|login| login == user.login.as_bytes());
            login_matches && user.has_certificate(names)
        })
    }

    async fn by_passcode(&self, login: &[u8], passcode: &[u8], network: IpAddr) -> Result<Admission, Denied> {
        let login_source = LoginSource::of_login(network, self.key.tag(&[b"login", login]));
        let network_source = LoginSource::of_network(network);
        let sources = [login_source, network_source];

        // A cached result needs no check, and bypasses the backoff.
        let may_be_guess = self.penalties.suspects(&login_source);
        if let Some(candidate) = self.suspect(login, passcode).await {
            if let Some(user) = candidate.user {
                let is_cached = if may_be_guess {
                    user.remembered.knows_among_guesses(&candidate.tag)
                } else {
                    user.remembered.knows(&candidate.tag)
                };
                if is_cached {
                    return Ok(user.admitted(Some(candidate.hash)));
                }
            }

            if self.wrong.knows(&candidate.tag) {
                sleep(REFUSED_AFTER).await;
                return Err(Denied::Wrong);
            }
        }

        self.penalties.wait(&sources).await?;

        // The hash may have changed during the wait.
        let Some(candidate) = self.suspect(login, passcode).await else {
            self.penalties.failed(&sources);
            return Err(Denied::Wrong);
        };

        let has_recent_failures = self.penalties.suspects(&network_source);
        let is_match = self
            .checker
            .check(candidate.tag, network, has_recent_failures, &candidate.hash, passcode)
            .await?;
        match candidate.user {
            Some(user) if is_match => {
                user.remembered.note(candidate.tag);
                self.penalties.succeeded(&sources);
                Ok(user.admitted(Some(candidate.hash)))
            }
            _ => {
                self.wrong.note(candidate.tag);
                self.penalties.failed(&sources);
                Err(Denied::Wrong)
            }
        }
    }

    /// Returns the user with this login and its hash. If either is missing, returns a dummy hash that matches no
    /// passcode and costs as much to check as the first usable hash. Returns `None` if no user has a usable hash.
    async fn suspect(&self, login: &[u8], passcode: &[u8]) -> Option<PasscodeCandidate<'_>> {
        let tag = |hash: &StoredHash| self.key.tag(&[b"passcode", login, hash.text().as_bytes(), passcode]);

        if let Some(user) = self.find_by_login(login)
            && let Some(hash) = user.hash().await
        {
            return Some(PasscodeCandidate { user: Some(user), tag: tag(&hash), hash });
        }

        for user in &self.users {
            if let Some(hash) = user.hash().await {
                let hash = Arc::new(hash.stand_in());
                return Some(PasscodeCandidate { user: None, tag: tag(&hash), hash });
            }
        }
        None
    }
}

impl KnownUser {
    fn new(user: &User, clock: &Clock) -> Result<Self, UsersError> {
        let login = user.login.clone();
        let passcode = match &user.passcode {
            None => UserPasscode::None,
            Some(PasscodeHash::Text(text)) => match StoredHash::parse(text) {
                Ok(hash) => UserPasscode::Fixed(Arc::new(hash)),
                Err(error) => return Err(UsersError::Hash { login, error }),
            },
            Some(PasscodeHash::File(path)) => {
                UserPasscode::File(Box::new(HashFile::new(login.clone(), path.clone(), clock.clone())))
            }
        };

        Ok(Self {
            login,
            certificate: user.certificate.clone(),
            passcode,
            permissions: Permissions::of(user),
            remembered: Arc::default(),
        })
    }

    fn admitted(&self, passcode_hash: Option<Arc<StoredHash>>) -> Admission {
        Admission { permissions: self.permissions.clone(), passcode: passcode_hash }
    }

    fn has_certificate(&self, names: &[String]) -> bool {
        self.certificate.as_ref().is_some_and(|certificate| names.contains(certificate))
    }

    /// The hash of the passcode. `None` if there is none, or if its file cannot be used now.
    async fn hash(&self) -> Option<Arc<StoredHash>> {
        match &self.passcode {
            UserPasscode::None => None,
            UserPasscode::Fixed(hash) => Some(Arc::clone(hash)),
            UserPasscode::File(file) => file.hash().await,
        }
    }
}

impl Credentials {
    /// Combines the credentials with the certificate names and the peer address into a login attempt.
    pub fn claim<'a>(&'a self, certificate_names: &'a [String], peer: IpAddr) -> Claim<'a> {
        Claim { login: self.login.as_deref(), passcode: self.passcode.as_deref(), certificate_names, peer }
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let users = self.0.as_ref().map(|authenticator| &authenticator.users);
        f.debug_tuple("Users").field(&users).finish()
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let login = self.login.as_deref().map(String::from_utf8_lossy);
        f.debug_struct("Credentials").field("login", &login).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
