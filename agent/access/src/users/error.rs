//! Authentication errors.

/// The reason a login was rejected. It does not reveal which logins exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AuthenticationError {
    /// The client sent no credentials.
    #[error(
        "a login is required: send login and passcode with CONNECT, or connect with a user's client certificate"
    )]
    MissingCredentials,
    /// The login or the passcode is incorrect. `status::problems` matches on this text.
    #[error("wrong login or passcode")]
    InvalidCredentials,
    /// The login was not checked because of recent failures. `status::problems` matches on the start of this text.
    #[error("too many logins from this address have failed: try again in {seconds} s")]
    TooManyFailures {
        /// The number of seconds to wait before retrying.
        seconds: u64,
    },
    /// A reload has changed the user of an open session.
    #[error("this session's user was removed or its passcode has changed: log in again")]
    UserChanged,
    /// The login was not checked, because the queue of checks is full.
    #[error("too many logins are waiting to be checked: try again in a few seconds")]
    Busy,
}
