//! Looks for the faults with which a Prometheus reports success and loses samples: a damaged log, and dotted names.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{Answer, Client, Rejection, WriteError, refuses_data};
use crate::clock::Clock;
use crate::http::{Request, StatusCode};
use crate::sink::prometheus::{about, write_request};

/// A page about the database may take this long. Not every database has one.
const PAGE_WITHIN: Duration = Duration::from_secs(5);
/// A link looks at the log of a Prometheus this often. Another writer may have met the full disk.
const LOG_LOOKS_APART: Duration = Duration::from_secs(10);

const DOTTED: &str = "packetboat.probe";
const PLAIN: &str = "packetboat_probe";
/// The names of the broken series that try a database. Their order is uneven, so that backends which take turns cannot
/// look like a database that takes only the dotted ones.
const TRIED_NAMES: [&str; 7] = [DOTTED, PLAIN, DOTTED, DOTTED, PLAIN, PLAIN, DOTTED];

impl Client {
    /// Finds out whether this is a Prometheus, and whether it has these faults.
    pub(super) async fn look_at_prometheus(&mut self) -> Result<(), WriteError> {
        let Some(pages) = about::Pages::beside(&self.upstream.url.path) else {
            return self.try_dotted_names().await;
        };
        let page = self.page(pages.version).await?.unwrap_or_default();
        let Some(version) = about::version(&page) else {
            return if about::tells_version(&page) { Ok(()) } else { self.try_dotted_names().await };
        };
        if about::drops_dotted_names(version) {
            self.memory.use_plain_names();
        }
        self.look_at_log(pages.metrics).await
    }

    pub(super) async fn look_at_log(&mut self, path: String) -> Result<(), WriteError> {
        let page = self.page(path.clone()).await?;
        // A proxy that swallows the page must not cost much time.
        self.log_page = Some((path, Instant::now() + LOG_LOOKS_APART * if page.is_some() { 1 } else { 6 }));
        match page {
            Some(metrics) if about::has_damaged_log(&metrics) => Err(WriteError::DamagedLog),
            _ => Ok(()),
        }
    }

    /// Finds out whether the database drops series with dotted names, where a proxy hides its version. Only then does it take
    /// a broken series with such a name, and refuses it with another name.
    async fn try_dotted_names(&mut self) -> Result<(), WriteError> {
        if self.memory.needs_plain_names() {
            return Ok(());
        }
        for name in TRIED_NAMES {
            if self.takes_broken(name).await? != (name == DOTTED) {
                return Ok(());
            }
        }
        tracing::info!("the database drops series with dotted names, so it gets `_` in place of dots");
        self.memory.use_plain_names();
        Ok(())
    }

    async fn takes_broken(&mut self, name: &str) -> Result<bool, WriteError> {
        match self.send(write_request::broken(name, Clock::system().now_ms())).await {
            Ok((answer, _)) => Ok(answer == Answer::Taken),
            Err(WriteError::Rejected(Rejection { status, .. }))
                if refuses_data(status) || status == StatusCode::INTERNAL_SERVER_ERROR =>
            {
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Gets a page. `None` if the server does not show it.
    async fn page(&mut self, path: String) -> Result<Option<Bytes>, WriteError> {
        match self.exchange(Request::get(path), Bytes::new(), PAGE_WITHIN).await {
            Ok(response) => Ok(Some(response.into_body())),
            // The rest of the answer may still come, and must not be taken for that to another request.
            Err(WriteError::Silent | WriteError::Http(_)) => {
                self.reopen().await?;
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }
}
