//! Admin commands for a running agent: draining it and pausing links. The resulting state is saved in the spool
//! directory, so it survives a restart.
//!
//! The control socket records the desired state. Each link task applies its own pause, and the node applies a drain.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;

use forwarder::{LinkState, LinkWatch, Wall};
use serde::{Deserialize, Serialize};
use tokio::fs;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::state_file;

const FILE: &str = "steering.json";

/// The desired state, as set by admin commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Admin {
    pub(super) draining_since_ms: Option<Wall>,
    /// Keyed by link name.
    paused_since_ms: BTreeMap<String, Wall>,
}

/// An admin command from an operator.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum AdminCommand {
    Drain,
    CancelDrain,
    /// Pause the link with this name.
    Pause(String),
    Resume(String),
}

/// Applies and persists the admin commands for one agent. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(super) struct Orders {
    file: PathBuf,
    wanted: watch::Sender<Admin>,
}

impl Admin {
    pub(super) fn is_draining(&self) -> bool {
        self.draining_since_ms.is_some()
    }

    /// When `link` was paused, if it is paused.
    pub(super) fn paused_since_ms(&self, link: &str) -> Option<Wall> {
        self.paused_since_ms.iter().find(|(paused, _)| covers(paused, link)).map(|(_, since_ms)| *since_ms)
    }

    /// The name of the enclosing link, if `part` is one queue of a link that is paused as a whole.
    pub(super) fn paused_around(&self, part: &str) -> Option<&str> {
        self.paused_since_ms.keys().map(String::as_str).find(|paused| *paused != part && covers(paused, part))
    }

    /// Applies a command. Repeating a command that is already in effect keeps the original timestamp.
    fn apply(&mut self, order: &AdminCommand, now_ms: Wall) {
        match order {
            AdminCommand::Drain => _ = self.draining_since_ms.get_or_insert(now_ms),
            AdminCommand::CancelDrain => self.draining_since_ms = None,
            AdminCommand::Pause(link) => _ = self.paused_since_ms.entry(link.clone()).or_insert(now_ms),
            AdminCommand::Resume(link) => self.paused_since_ms.retain(|paused, _| !covers(link, paused)),
        }
    }
}

/// Whether a command for the link `named` applies to `link`. Each additional queue of a link `eu` is named `eu:QUEUE`.
pub(crate) fn covers(named: &str, link: &str) -> bool {
    link.strip_prefix(named).is_some_and(|rest| rest.is_empty() || rest.starts_with(':'))
}

/// Runs `link` until `stop`, except while an admin command has paused it.
pub(super) async fn unless_paused<F: Future<Output = anyhow::Result<()>>>(
    link: impl Fn(CancellationToken) -> F,
    watch: &LinkWatch,
    mut orders: watch::Receiver<Admin>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    while !stop.is_cancelled() {
        let paused_since_ms = orders.borrow().paused_since_ms(watch.name());
        let changed = async {
            if orders.wait_for(|now| now.paused_since_ms(watch.name()) != paused_since_ms).await.is_err() {
                // The agent is shutting down.
                std::future::pending().await
            }
        };
        if let Some(since_ms) = paused_since_ms {
            watch.pause(since_ms);
            stop.run_until_cancelled(changed).await;
            continue;
        }
        if watch.status().state == LinkState::Paused {
            watch.resume();
        }
        let pause = stop.child_token();
        let mut running = pin!(link(pause.clone()));
        tokio::select! {
            ended = &mut running => return ended,
            () = changed => pause.cancel(),
        }
        running.await?;
    }
    Ok(())
}

impl Orders {
    /// Loads the saved state from the spool directory `dir`.
    pub(super) async fn read(dir: &Path) -> Self {
        let file = dir.join(FILE);
        let kept = match fs::read(&file).await {
            Ok(text) => serde_json::from_slice(&text).map_err(io::Error::from),
            // Directory errors are reported when the spool is opened.
            Err(_) if !file.exists() => Ok(Admin::default()),
            Err(error) => Err(error),
        };
        let admin = kept.unwrap_or_else(|error| {
            tracing::warn!(file = %file.display(), %error, "cannot read the admin state file; any drain or link pause is cancelled");
            Admin::default()
        });
        Self { file, wanted: watch::Sender::new(admin) }
    }

    /// Subscribes to the desired state.
    pub(super) fn wanted(&self) -> watch::Receiver<Admin> {
        self.wanted.subscribe()
    }

    /// Applies and saves a command. An error means that it was not saved. The command takes effect anyway, because a
    /// full disk must not prevent a drain.
    pub(super) async fn take(&self, order: &AdminCommand, now_ms: Wall) -> io::Result<()> {
        let mut admin = self.wanted.borrow().clone();
        admin.apply(order, now_ms);
        let kept = self.keep(&admin).await;
        self.wanted.send_replace(admin);
        kept
    }

    /// Clears the pause of every link not in `links`, so that a future link with the same name does not start paused.
    pub(super) async fn forget_other_links(&self, links: &[&str]) {
        let is_gone =
            |paused: &String| !links.iter().any(|link| covers(paused, link) || covers(link, paused));
        let gone: Vec<String> =
            self.wanted.borrow().paused_since_ms.keys().filter(|it| is_gone(it)).cloned().collect();
        for link in gone {
            tracing::warn!(
                link,
                "this paused link was removed from the topology; a link that takes over its backlog is not paused"
            );
            // If saving fails, the next start clears the pause again.
            drop(self.take(&AdminCommand::Resume(link), Wall::EPOCH).await);
        }
    }

    async fn keep(&self, admin: &Admin) -> io::Result<()> {
        if *admin == Admin::default() {
            match fs::remove_file(&self.file).await {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        } else {
            state_file::replace(&self.file, serde_json::to_vec(admin)?).await?;
        }
        state_file::sync_directory_of(&self.file).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn admin_commands_survive_a_restart_and_keep_their_first_timestamp() {
        let dir = tempfile::tempdir().unwrap();
        let orders = Orders::read(dir.path()).await;
        let link = || "eu".to_owned();
        for (now_ms, order) in
            (1..).zip([AdminCommand::Drain, AdminCommand::Pause(link()), AdminCommand::Drain])
        {
            orders.take(&order, Wall(now_ms)).await.unwrap();
        }
        let expected =
            Admin { draining_since_ms: Some(Wall(1)), paused_since_ms: [(link(), Wall(2))].into() };
        assert_eq!(*Orders::read(dir.path()).await.wanted().borrow(), expected);
        for order in [AdminCommand::CancelDrain, AdminCommand::Resume(link()), AdminCommand::CancelDrain] {
            orders.take(&order, Wall(9)).await.unwrap();
        }
        assert!(!dir.path().join(FILE).exists());
    }

    #[tokio::test]
    async fn an_admin_command_takes_effect_even_if_it_cannot_be_saved() {
        let dir = tempfile::tempdir().unwrap();
        let orders = Orders::read(&dir.path().join("gone")).await;
        assert!(orders.take(&AdminCommand::Drain, Wall(1)).await.is_err());
        assert!(orders.wanted().borrow().is_draining());
    }

    #[tokio::test]
    async fn a_pause_ends_with_its_link() {
        let dir = tempfile::tempdir().unwrap();
        let orders = Orders::read(dir.path()).await;
        for link in ["old", "eu", "us:/queue/b"] {
            orders.take(&AdminCommand::Pause(link.to_owned()), Wall(1)).await.unwrap();
        }
        orders.forget_other_links(&["eu", "us", "older"]).await;
        let admin = Orders::read(dir.path()).await.wanted().borrow().clone();
        assert_eq!(admin.paused_since_ms.keys().collect::<Vec<_>>(), ["eu", "us:/queue/b"]);
        assert_eq!((admin.paused_around("eu:/queue/b"), admin.paused_around("eu")), (Some("eu"), None));
    }
}
