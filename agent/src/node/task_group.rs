//! Supervises the tasks of a node in groups. If a task exits early, the node exits with an error that names the task.

use std::future::Future;
use std::sync::Arc;

use anyhow::{Context, Result, anyhow};
use futures_util::future::{BoxFuture, FutureExt as _, select_all};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

/// Wraps each task of a group, so that a simulation can suspend it.
pub(crate) type TaskWrapper =
    Arc<dyn Fn(BoxFuture<'static, Result<()>>) -> BoxFuture<'static, Result<()>> + Send + Sync>;

/// Named tasks that are stopped together.
#[derive(Default)]
pub(crate) struct TaskGroup {
    stop: CancellationToken,
    tasks: JoinSet<(String, Result<()>)>,
    wrapper: Option<TaskWrapper>,
}

impl TaskGroup {
    pub(super) fn with_wrapper(wrapper: Option<TaskWrapper>) -> Self {
        Self { wrapper, ..Self::default() }
    }

    /// Starts a task that cannot fail. `work` receives the cancellation token.
    pub(crate) fn spawn<F>(&mut self, name: impl Into<String>, work: impl FnOnce(CancellationToken) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.spawn_fallible(name, |stop| work(stop).map(Ok));
    }

    /// Starts a task that needs no cleanup: `work` is dropped when the group stops.
    pub(crate) fn spawn_cancellable(&mut self, name: impl Into<String>, work: impl Future + Send + 'static) {
        self.spawn(name, |stop| async move {
            stop.run_until_cancelled(work).await;
        });
    }

    /// Starts a fallible task. `work` receives the cancellation token.
    pub(crate) fn spawn_fallible<F>(
        &mut self,
        name: impl Into<String>,
        work: impl FnOnce(CancellationToken) -> F,
    ) where
        F: Future<Output = Result<()>> + Send + 'static,
    {
        self.spawn_boxed(name.into(), work(self.stop.clone()).boxed());
    }

    /// Not generic, because tokio's task machinery is compiled again for each type of future.
    fn spawn_boxed(&mut self, name: String, mut task: BoxFuture<'static, Result<()>>) {
        if let Some(wrap) = &self.wrapper {
            task = wrap(task);
        }
        self.tasks.spawn(async move { (name, task.await) });
    }

    /// Signals the tasks to stop.
    pub(crate) fn request_stop(&self) {
        self.stop.cancel();
    }

    /// Waits until a task exits early, and returns an error that names it. Never completes if there are no tasks.
    async fn wait_for_early_exit(&mut self) -> anyhow::Error {
        match self.tasks.join_next().await {
            Some(Ok((name, Ok(())))) => anyhow!("{name} exited unexpectedly"),
            Some(Ok((name, Err(error)))) => error.context(format!("{name} failed")),
            Some(Err(panic)) => anyhow!(panic).context("a task panicked"),
            None => std::future::pending().await,
        }
    }

    /// Signals the tasks to stop, and waits until they have exited.
    pub(crate) async fn shut_down(mut self) -> Result<()> {
        self.request_stop();

        while let Some(exit) = self.tasks.join_next().await {
            let (name, result) = exit.context("a task panicked")?;
            result.with_context(|| format!("{name} failed while stopping"))?;
        }
        Ok(())
    }
}

/// Waits until a task in any group exits early, and returns an error that names it. Cancel-safe.
pub(crate) async fn wait_for_any_exit(groups: impl IntoIterator<Item = &mut TaskGroup>) -> anyhow::Error {
    let exits: Vec<_> = groups
        .into_iter()
        .map(|group| Box::pin(group.wait_for_early_exit()))
        .collect();
    if exits.is_empty() {
        return std::future::pending().await;
    }

    let (error, ..) = select_all(exits).await;
    error
}
