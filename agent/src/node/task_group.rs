//! Runs the tasks of one node in groups. If a task ends early, the node ends with the name of the task.

use std::future::Future;

use anyhow::{Context, Result, anyhow};
use futures_util::future::{FutureExt as _, select_all};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Named tasks that are told to stop together.
#[derive(Debug, Default)]
pub(crate) struct TaskGroup {
    stop: CancellationToken,
    tasks: JoinSet<(String, Result<()>)>,
}

impl TaskGroup {
    /// Starts a task that cannot fail; `work` gets the token that tells it to stop.
    pub(crate) fn start<F>(&mut self, name: impl Into<String>, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.try_start(name, |stop| work(stop).map(Ok));
    }

    /// Starts a task; `work` gets the token that tells it to stop.
    pub(crate) fn try_start<F>(&mut self, name: impl Into<String>, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        let name = name.into();
        let work = work(self.stop.clone());
        self.tasks.spawn(async move { (name, work.await) });
    }

    /// Tells the tasks to stop.
    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }

    /// Waits until a task ends early. Returns its name and its error. Waits for ever if there are no tasks.
    async fn first_end(&mut self) -> anyhow::Error {
        match self.tasks.join_next().await {
            Some(Ok((name, Ok(())))) => anyhow!("{name} ended unexpectedly"),
            Some(Ok((name, Err(error)))) => error.context(format!("{name} failed")),
            Some(Err(panic)) => anyhow!(panic).context("a task ended by a panic"),
            None => std::future::pending().await,
        }
    }

    /// Tells the tasks to stop, and waits until they have ended.
    pub(crate) async fn finish(mut self) -> Result<()> {
        self.stop();
        while let Some(ended) = self.tasks.join_next().await {
            let (name, done) = ended.context("a task ended by a panic")?;
            done.with_context(|| format!("{name} failed while stopping"))?;
        }
        Ok(())
    }
}

/// Waits until a task of any group ends early. Returns its name and its error. Cancel-safe.
pub(crate) async fn first_end(groups: impl IntoIterator<Item = &mut TaskGroup>) -> anyhow::Error {
    let (error, ..) = select_all(groups.into_iter().map(|group| Box::pin(group.first_end()))).await;
    error
}
