//! Tests of the commands that need no running node.

#![expect(clippy::unwrap_used, reason = "a test that cannot continue fails")]

mod bundle;
#[cfg(feature = "demo")]
mod demo;
mod local_node;
mod output;
mod passcode;
mod topology;
