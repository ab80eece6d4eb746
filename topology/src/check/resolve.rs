//! Builds the model from the drafts. The names of nodes become addresses.

mod admission;
mod consumers;
mod reach;
mod upstreams;

pub(crate) use admission::Logins;
pub(crate) use upstreams::Upstreams;
