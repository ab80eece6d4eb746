//! Authentication and authorization of an agent's users, independent of STOMP.
//!
//! At CONNECT a session presents a [`Claim`]: a login and passcode, or a client certificate. [`Users::admit`] returns
//! its [`Permissions`], which the session checks on each SEND and SUBSCRIBE. [`Peers`] decides whether its
//! `packetboat-*` headers are trusted.
//!
//! Passcodes are stored as argon2 hashes (`stored_hash`, `hash_file`), which are deliberately slow to verify. `checker`
//! limits the number of running and queued checks, `remembered` avoids most checks by caching results, and `penalties`
//! applies backoff after failed logins. A cached correct passcode bypasses the backoff, so an attacker cannot lock out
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
pub(crate) use stored_hash::make as hash_passcode;
#[cfg(test)]
pub(crate) use stored_hash::tests::quick as quick_hash;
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
    #[error("the passcode_hash of user {login:?} {fault}")]
    Hash {
        /// The login of the user.
        login: String,
        /// The problem with the hash.
        fault: HashFault,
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
        let Some(before) = self.0.as_ref().filter(|_| !users.is_empty()) else {
            return Self::new(users, clock.clone());
        };
        let known = |user: &User| {
            let mut user = KnownUser::new(user, clock)?;
            if let Some(before) = before.users.iter().find(|before| before.login == user.login) {
                user.remembered = Arc::clone(&before.remembered);
            }
            Ok(user)
        };
        Ok(Self(Some(Arc::new(LoginRules {
            users: users.iter().map(known).collect::<Result<_, UsersError>>()?,
            key: before.key.clone(),
            checker: before.checker.clone(),
            penalties: Arc::clone(&before.penalties),
            wrong: Arc::clone(&before.wrong),
        }))))
    }

    fn with_check(users: &[User], clock: &Clock, fits: CheckPasscode) -> Result<Self, UsersError> {
        if users.is_empty() {
            return Ok(Self::everybody());
        }
        let users = users.iter().map(|user| KnownUser::new(user, clock)).collect::<Result<_, _>>()?;
        let (key, checker) = (Key::draw()?, PasscodeChecker::new(fits));
        let (penalties, wrong) = (Arc::default(), Arc::default());
        Ok(Self(Some(Arc::new(LoginRules { users, key, checker, penalties, wrong }))))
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
        self.0.iter().flat_map(|rules| &rules.users).filter_map(|user| match &user.passcode {
            UserPasscode::File(file) => Some(&**file),
            _ => None,
        })
    }

    /// Authenticates a session. This can take several seconds, because checks may be queued and attempts after a
    /// failure are delayed. Cancel-safe.
    pub async fn admit(&self, claim: Claim<'_>) -> Result<Admission, Denied> {
        let Some(rules) = &self.0 else {
            return Ok(Admission { permissions: Permissions::of_everybody(), passcode: None });
        };
        let login = claim.login.filter(|login| !login.is_empty());
        if let Some(user) = rules.by_certificate(login, claim.certificate_names) {
            return Ok(user.admitted(None));
        }
        let (Some(login), Some(passcode)) = (login, claim.passcode) else {
            return Err(Denied::Anonymous);
        };
        rules.by_passcode(login, passcode, network(claim.peer)).await
    }

    /// Re-authenticates an open session after a reload. Succeeds if its user still has the same passcode, or a
    /// certificate in `certificate_names`. The permissions may have changed.
    pub async fn admit_again(
        &self,
        before: &Admission,
        certificate_names: &[String],
    ) -> Result<Admission, Denied> {
        let Some(rules) = &self.0 else {
            // If the session had a user, that user has been removed.
            return if before.permissions.login().is_none() {
                Ok(before.clone())
            } else {
                Err(Denied::Changed)
            };
        };
        let login = before.permissions.login().ok_or(Denied::Anonymous)?;
        let user = rules.users.iter().find(|user| user.login == login).ok_or(Denied::Changed)?;
        let is_same = match &before.passcode {
            Some(passcode) => user.hash().await.as_ref() == Some(passcode),
            None => user.has_certificate(certificate_names),
        };
        if is_same { Ok(user.admitted(before.passcode.clone())) } else { Err(Denied::Changed) }
    }
}

impl LoginRules {
    /// Returns the first user whose certificate is among `names`. If the session sent a login, it must be
    /// that user's.
    fn by_certificate(&self, login: Option<&[u8]>, names: &[String]) -> Option<&KnownUser> {
        let is_shown = |user: &&KnownUser| {
            login.is_none_or(|login| login == user.login.as_bytes()) && user.has_certificate(names)
        };
        self.users.iter().find(is_shown)
    }

    async fn by_passcode(&self, login: &[u8], passcode: &[u8], network: IpAddr) -> Result<Admission, Denied> {
        let sources = [
            LoginSource::of_login(network, self.key.tag(&[b"login", login])),
            LoginSource::of_network(network),
        ];
        let may_guess = self.penalties.suspects(&sources[0]);
        let known = self.suspect(login, passcode).await;
        if let Some(PasscodeCandidate { user: Some(user), tag, hash }) = &known
            && if may_guess { user.remembered.knows_among_guesses(tag) } else { user.remembered.knows(tag) }
        {
            return Ok(user.admitted(Some(Arc::clone(hash))));
        }
        if known.is_some_and(|known| self.wrong.knows(&known.tag)) {
            sleep(REFUSED_AFTER).await;
            return Err(Denied::Wrong);
        }
        self.penalties.wait(&sources).await?;

        // The hash may have changed during the wait.
        let Some(suspect) = self.suspect(login, passcode).await else {
            self.penalties.failed(&sources);
            return Err(Denied::Wrong);
        };
        let has_failed = self.penalties.suspects(&sources[1]);
        let fits = self.checker.check(suspect.tag, (network, has_failed), &suspect.hash, passcode).await?;
        match suspect.user {
            Some(user) if fits => {
                user.remembered.note(suspect.tag);
                self.penalties.succeeded(&sources);
                Ok(user.admitted(Some(suspect.hash)))
            }
            _ => {
                self.wrong.note(suspect.tag);
                self.penalties.failed(&sources);
                Err(Denied::Wrong)
            }
        }
    }

    /// Returns the user with this login and its hash. If either is missing, returns a dummy hash that matches no
    /// passcode and costs as much to check as the first usable hash. Returns `None` if no user has a usable hash.
    async fn suspect(&self, login: &[u8], passcode: &[u8]) -> Option<PasscodeCandidate<'_>> {
        let tag = |hash: &StoredHash| self.key.tag(&[b"passcode", login, hash.text().as_bytes(), passcode]);
        let known = self.users.iter().find(|user| user.login.as_bytes() == login);
        if let Some(user) = known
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
                Err(fault) => return Err(UsersError::Hash { login, fault }),
            },
            Some(PasscodeHash::File(path)) => {
                UserPasscode::File(Box::new(HashFile::new(login.clone(), path.clone(), clock.clone())))
            }
        };
        let certificate = user.certificate.clone();
        Ok(Self {
            login,
            certificate,
            passcode,
            permissions: Permissions::of(user),
            remembered: Arc::default(),
        })
    }

    fn admitted(&self, passcode: Option<Arc<StoredHash>>) -> Admission {
        Admission { permissions: self.permissions.clone(), passcode }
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
    /// Combines the credentials with the certificate names and the peer address into a claim.
    pub fn claim<'a>(&'a self, certificate_names: &'a [String], peer: IpAddr) -> Claim<'a> {
        let (login, passcode) = (self.login.as_deref(), self.passcode.as_deref());
        Claim { login, passcode, certificate_names, peer }
    }
}

impl fmt::Debug for Users {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Users").field(&self.0.as_ref().map(|rules| &rules.users)).finish()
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
