//! Admin commands for a running agent: draining it and pausing links. The resulting state is saved in the spool
//! directory, so it survives a restart.
//!
//! The control socket records the desired state. Each link task applies its own pause, and the node applies a drain.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;

use files::state_file;
use forwarder::{LinkState, LinkWatch, WallTime};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use topology::model::is_same_or_parent_link;

const ADMIN_STATE_FILE: &str = "steering.json";

/// The desired state, as set by admin commands.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DesiredAdminState {
    pub(super) draining_since_ms: Option<WallTime>,
    /// Keyed by link name.
    paused_since_ms: BTreeMap<String, WallTime>,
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
pub(crate) struct AdminStateStore {
    file: PathBuf,
    desired: watch::Sender<DesiredAdminState>,
}

impl DesiredAdminState {
    pub(super) fn is_draining(&self) -> bool {
        self.draining_since_ms.is_some()
    }

    /// When `link` was paused, if it is paused.
    pub(super) fn paused_since(&self, link: &str) -> Option<WallTime> {
        let (_, paused_since) = self
            .paused_since_ms
            .iter()
            .find(|(paused_link, _)| is_same_or_parent_link(paused_link, link))?;
        Some(*paused_since)
    }

    /// The name of the enclosing link, if `queue_link` is one queue of a link that is paused as a whole.
    pub(super) fn paused_parent_link(&self, queue_link: &str) -> Option<&str> {
        self.paused_since_ms
            .keys()
            .map(String::as_str)
            .find(|paused_link| *paused_link != queue_link && is_same_or_parent_link(paused_link, queue_link))
    }

    /// Applies a command. Repeating a command that is already in effect keeps the original timestamp.
    fn apply(&mut self, command: &AdminCommand, now: WallTime) {
        match command {
            AdminCommand::Drain => {
                self.draining_since_ms.get_or_insert(now);
            }
            AdminCommand::CancelDrain => self.draining_since_ms = None,
            AdminCommand::Pause(link) => {
                self.paused_since_ms.entry(link.clone()).or_insert(now);
            }
            AdminCommand::Resume(link) => self
                .paused_since_ms
                .retain(|paused_link, _| !is_same_or_parent_link(link, paused_link)),
        }
    }
}

/// Runs a link until `stop`, except while an admin command has paused it.
pub(super) async fn run_unless_paused<F: Future<Output = anyhow::Result<()>>>(
    run_link: impl Fn(CancellationToken) -> F,
    watch: &LinkWatch,
    mut desired_state: watch::Receiver<DesiredAdminState>,
    stop: CancellationToken,
) -> anyhow::Result<()> {
    while !stop.is_cancelled() {
        let paused_since = desired_state.borrow().paused_since(watch.name());
        let pause_change = async {
            let has_changed = |state: &DesiredAdminState| state.paused_since(watch.name()) != paused_since;
            if desired_state.wait_for(has_changed).await.is_err() {
                // The agent is shutting down.
                std::future::pending().await
            }
        };

        if let Some(since) = paused_since {
            watch.mark_paused(since);
            stop.run_until_cancelled(pause_change).await;
            continue;
        }
        if watch.status().state == LinkState::Paused {
            watch.mark_resumed();
        }

        let stop_link = stop.child_token();
        let mut link_task = pin!(run_link(stop_link.clone()));
        tokio::select! {
            result = &mut link_task => return result,
            () = pause_change => stop_link.cancel(),
        }

        // The link was paused. Let it shut down cleanly.
        link_task.await?;
    }
    Ok(())
}

impl AdminStateStore {
    /// Loads the saved state from the spool directory `dir`.
    pub(super) fn load(dir: &Path) -> Self {
        let file = dir.join(ADMIN_STATE_FILE);
        let state = state_file::load_or_default(&file, "any drain or link pause is cancelled");
        Self { file, desired: watch::Sender::new(state) }
    }

    /// Subscribes to the desired state.
    pub(super) fn subscribe(&self) -> watch::Receiver<DesiredAdminState> {
        self.desired.subscribe()
    }

    /// Applies and saves a command. An error means that it was not saved. The command takes effect anyway, because a
    /// full disk must not prevent a drain.
    pub(super) async fn apply_command(&self, command: &AdminCommand, now: WallTime) -> io::Result<()> {
        let mut state = self.desired.borrow().clone();
        state.apply(command, now);

        let result = self.save(&state).await;
        self.desired.send_replace(state);
        result
    }

    /// Clears the pause of every link not in `links`, so that a future link with the same name does not start paused.
    pub(super) async fn clear_pauses_except(&self, links: &[&str]) {
        let exists = |name: &str| {
            links
                .iter()
                .any(|link| is_same_or_parent_link(name, link) || is_same_or_parent_link(link, name))
        };
        let removed_links: Vec<String> = self
            .desired
            .borrow()
            .paused_since_ms
            .keys()
            .filter(|name| !exists(name))
            .cloned()
            .collect();

        for link in removed_links {
            tracing::warn!(
                link,
                "this paused link was removed from the topology; a link that takes over its backlog is not paused"
            );
            // If saving fails, the next start clears the pause again.
            drop(self.apply_command(&AdminCommand::Resume(link), WallTime::EPOCH).await);
        }
    }

    /// Writes the state file, or removes it if nothing is drained or paused.
    async fn save(&self, state: &DesiredAdminState) -> io::Result<()> {
        if *state == DesiredAdminState::default() {
            state_file::remove(&self.file).await
        } else {
            state_file::replace_atomically(&self.file, serde_json::to_vec(state)?).await
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn admin_commands_survive_a_restart_and_keep_their_first_timestamp() {
        let dir = tempfile::tempdir().unwrap();
        let admin_state = AdminStateStore::load(dir.path());
        let link = || "eu".to_owned();

        admin_state
            .apply_command(&AdminCommand::Drain, WallTime(1))
            .await
            .unwrap();
        admin_state
            .apply_command(&AdminCommand::Pause(link()), WallTime(2))
            .await
            .unwrap();
        admin_state
            .apply_command(&AdminCommand::Drain, WallTime(3))
            .await
            .unwrap();

        let expected = DesiredAdminState {
            draining_since_ms: Some(WallTime(1)),
            paused_since_ms: [(link(), WallTime(2))].into(),
        };
        assert_eq!(*AdminStateStore::load(dir.path()).subscribe().borrow(), expected);

        for command in [AdminCommand::CancelDrain, AdminCommand::Resume(link()), AdminCommand::CancelDrain] {
            admin_state.apply_command(&command, WallTime(9)).await.unwrap();
        }
        assert!(!dir.path().join(ADMIN_STATE_FILE).exists());
    }

    #[tokio::test]
    async fn an_admin_command_takes_effect_even_if_it_cannot_be_saved() {
        let dir = tempfile::tempdir().unwrap();
        let admin_state = AdminStateStore::load(&dir.path().join("gone"));

        assert!(
            admin_state
                .apply_command(&AdminCommand::Drain, WallTime(1))
                .await
                .is_err()
        );
        assert!(admin_state.subscribe().borrow().is_draining());
    }

    #[tokio::test]
    async fn a_pause_ends_with_its_link() {
        let dir = tempfile::tempdir().unwrap();
        let admin_state = AdminStateStore::load(dir.path());
        for link in ["old", "eu", "us:/queue/b"] {
            admin_state
                .apply_command(&AdminCommand::Pause(link.to_owned()), WallTime(1))
                .await
                .unwrap();
        }

        admin_state.clear_pauses_except(&["eu", "us", "older"]).await;

        let state = AdminStateStore::load(dir.path()).subscribe().borrow().clone();
        assert_eq!(state.paused_since_ms.keys().collect::<Vec<_>>(), ["eu", "us:/queue/b"]);
        assert_eq!(state.paused_parent_link("eu:/queue/b"), Some("eu"));
        assert_eq!(state.paused_parent_link("eu"), None);
    }
}
