//! Shared support for commands that query nodes: the async runtime, and the options for querying a whole mesh.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use forwarder::tls::TlsOnce;
use rustix::process::{Resource, getrlimit};
use serde::de::DeserializeOwned;
use tokio::runtime::Builder;
use topology::Mesh;
use topology::model::Member;

use crate::cli::one_line::OneLine;
use crate::cli::tls::TlsArguments;
use crate::survey::asker::{Asker, Place};
use crate::survey::fetch::{Fetcher, NoAnswer, Patience};

/// The default for `--timeout`. Chosen so that a command finishes within 5 s, even with thousands of nodes.
pub(super) const TIMEOUT: &str = "3s";
const MAX_QUERY_TIMEOUT: Duration = Duration::from_secs(3600);
/// File descriptors reserved for the rest of the command.
const FILES_KEPT_BACK: usize = 64;

/// The responses by node name, and the errors for nodes that did not respond.
type Answers<T> = (BTreeMap<String, T>, BTreeMap<String, String>);

/// Options for querying nodes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Options<'a> {
    pub(super) patience: Patience,
    /// Address overrides, by node name.
    pub(super) urls: &'a [(String, String)],
    pub(super) tls: &'a TlsArguments,
}

/// Parses the address of a node, such as `eu=127.0.0.1:9700`.
pub(super) fn parse_url(text: &str) -> Result<(String, String), &'static str> {
    let (node, url) = text.split_once('=').ok_or("expected NODE=URL, such as eu=127.0.0.1:9700")?;
    Ok((node.to_owned(), url.to_owned()))
}

/// Parses the timeout after which a node counts as unreachable.
pub(super) fn parse_timeout(text: &str) -> Result<Duration, &'static str> {
    match humantime::parse_duration(text) {
        Ok(timeout) if !timeout.is_zero() && timeout <= MAX_QUERY_TIMEOUT => Ok(timeout),
        _ => Err("expected a duration of up to 1h, such as 20s"),
    }
}

/// Runs `future` on a new runtime.
pub(super) fn block_on<T>(future: impl Future<Output = T>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let output = runtime.block_on(future);
    // Do not wait for DNS lookups or file reads that are still running on blocking threads.
    runtime.shutdown_background();
    Ok(output)
}

/// Formats the reason why a node did not respond, on one line.
pub(super) fn explain(error: &NoAnswer) -> String {
    OneLine(error).to_string()
}

impl Options<'_> {
    /// Returns a client that queries `members` as concurrently as the file descriptor limit allows.
    pub(super) fn asker(&self, mesh: &Mesh, members: &[Member]) -> Asker {
        // The first `--url` for a node wins.
        let urls = self.urls.iter().rev().map(|(node, url)| (node.clone(), self.tls.with_scheme(url)));
        let location = Place::Command { urls: urls.collect(), prefers_tls: self.tls.is_used() };

        let file_limit = getrlimit(Resource::Nofile).current.and_then(|limit| usize::try_from(limit).ok());
        let available_files = file_limit.unwrap_or(usize::MAX).saturating_sub(FILES_KEPT_BACK);

        let fetcher = Fetcher::new(self.patience, TlsOnce::new(self.tls.client_in(mesh)))
            .when_late("; on a slow link, increase --timeout");
        Asker::new(&mesh.name, location, fetcher).with_files(available_files, members)
    }

    /// Queries the endpoint `endpoint` on all `members` of `mesh`.
    pub(super) fn ask_all<T: DeserializeOwned>(
        &self,
        mesh: &Mesh,
        members: &[Member],
        endpoint: &str,
    ) -> Result<Answers<T>> {
        let mut responses = BTreeMap::new();
        let mut errors = BTreeMap::new();
        let on_result = |member: &Member, result| match result {
            Ok(response) => {
                responses.insert(member.name.clone(), response);
            }
            Err(error) => {
                errors.insert(member.name.clone(), explain(&error));
            }
        };

        block_on(self.asker(mesh, members).ask_all(members.iter().collect(), endpoint, on_result))?;
        Ok((responses, errors))
    }
}
