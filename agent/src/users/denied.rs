//! The answers to a login that fails.

/// Why a session is not admitted. The error does not reveal which logins exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Denied {
    /// The session claims no identity.
    #[error(
        "a login is required: send login and passcode with CONNECT, or connect with the client certificate of a user"
    )]
    Anonymous,
    /// The login or the passcode is wrong.
    #[error("wrong login or passcode")]
    Wrong,
    /// The login was not checked, because similar ones have failed lately.
    #[error("too many logins from this address have failed: try again in {seconds} s")]
    TooOften {
        /// The number of seconds until another attempt makes sense.
        seconds: u64,
    },
    /// A reload has changed the user of an open session.
    #[error("the user of this session was removed, or has another passcode now: log in again")]
    Changed,
    /// The login was not checked, because too many others wait to be checked.
    #[error("too many logins wait to be checked: try again in a few seconds")]
    Busy,
}
