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
    let is_sane = |time: &Duration| !time.is_zero() && *time <= Duration::from_secs(3600);
    humantime::parse_duration(text).ok().filter(is_sane).ok_or("expected a duration of up to 1h, such as 20s")
}

/// Runs `work` on a new runtime.
pub(super) fn block_on<T>(work: impl Future<Output = T>) -> Result<T> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let done = runtime.block_on(work);
    // Do not wait for DNS lookups or file reads that are still running on blocking threads.
    runtime.shutdown_background();
    Ok(done)
}

/// Formats the reason why a node did not respond, on one line.
pub(super) fn explain(why: &NoAnswer) -> String {
    OneLine(why).to_string()
}

impl Options<'_> {
    /// Returns a client that queries `members` as concurrently as the file descriptor limit allows.
    pub(super) fn asker(&self, mesh: &Mesh, members: &[Member]) -> Asker {
        // The first `--url` for a node wins.
        let urls = self.urls.iter().rev().map(|(node, url)| (node.clone(), self.tls.with_scheme(url)));
        let place = Place::Command { urls: urls.collect(), prefers_tls: self.tls.is_used() };
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        let fetcher = Fetcher::new(self.patience, TlsOnce::new(self.tls.client_in(mesh)));
        Asker::new(&mesh.name, place, fetcher.when_late("; on a slow link, increase --timeout"))
            .with_files(files.unwrap_or(usize::MAX).saturating_sub(FILES_KEPT_BACK), members)
    }

    /// Queries the endpoint `page` on all `members` of `mesh`.
    pub(super) fn ask_all<T: DeserializeOwned>(
        &self,
        mesh: &Mesh,
        members: &[Member],
        page: &str,
    ) -> Result<Answers<T>> {
        let (mut answers, mut unreachable) = Answers::default();
        let take = |member: &Member, answer| match answer {
            Ok(answer) => drop(answers.insert(member.name.clone(), answer)),
            Err(why) => drop(unreachable.insert(member.name.clone(), explain(&why))),
        };
        block_on(self.asker(mesh, members).ask_all(members.iter().collect(), page, take))?;
        Ok((answers, unreachable))
    }
}
