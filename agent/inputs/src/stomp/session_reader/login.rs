//! Authenticates a client and opens its session, and checks its login again after a reload.

use std::sync::Arc;

use access::users::PresentedCredentials;

use super::{SessionReaderStopReason, SessionWriteCommandSender, StompSessionReader};
use crate::stomp::decode::SharedFrameCodec;
use crate::stomp::error::StompSessionRejection;
use crate::stomp::negotiate::NegotiatedHeartbeats;
use crate::stomp::reader::ConnectionReadHalf;
use crate::stomp::session::StompSessionAction;
use crate::stomp::session_writer::SessionWriteCommand;

impl<R: ConnectionReadHalf> StompSessionReader<R> {
    /// Checks the client's credentials, and opens or rejects the session.
    pub(super) async fn authenticate(&mut self, credentials: PresentedCredentials) -> StompSessionAction {
        let attempt = credentials.as_login_attempt(&self.client.certificate_names, self.client.address);
        match self.backend.users.authenticate(attempt).await {
            Ok(user) => {
                let permissions = user.permissions.clone();
                self.authenticated_user = Some(user);
                self.session.on_authenticated(permissions)
            }
            Err(error) => self.session.error_close_action(error.into(), None),
        }
    }

    /// Applies the negotiated options to both sides of the session, and sends CONNECTED.
    pub(super) async fn open_session(
        &mut self,
        heartbeats: NegotiatedHeartbeats,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        let codec = if self.session.has_dictionary_encoding {
            Some(SharedFrameCodec::default())
        } else {
            None
        };
        self.backend
            .intake
            .client_errors()
            .mark_sessions_recovered(self.client.address);
        self.decoder.on_session_open(codec.clone());
        if let Some(interval) = heartbeats.client_interval {
            self.timeouts.expect_heartbeats(interval);
        }

        let command = SessionWriteCommand::Open {
            version: self.session.version(),
            heartbeat_interval: heartbeats.server_interval,
            codec,
        };
        self.enqueue_command(command, 0, commands).await?;
        self.flush_lines_and_replies(commands).await?;

        // Throttling carries over from the client's previous session, but CONNECTED is sent first.
        self.pause_if_over_rate_limit(0).await;
        Ok(())
    }

    /// Switches to the new topology after a reload. Disconnects a client that is no longer allowed to log in.
    pub(super) async fn on_reload(
        &mut self,
        commands: &SessionWriteCommandSender,
    ) -> Result<(), SessionReaderStopReason> {
        match self.reload_and_reauthenticate().await {
            Ok(()) => self.process_frames(commands).await,
            Err(error) => {
                self.execute_action(self.session.error_close_action(error, None), commands)
                    .await
            }
        }
    }

    /// Switches the session to the current backend. A session that is about to close keeps the old backend, so that it
    /// still accepts the lines already received.
    async fn reload_and_reauthenticate(&mut self) -> Result<(), StompSessionRejection> {
        if self.must_close_for_stop_or_drain() {
            return Ok(());
        }

        let new_backend = Arc::clone(&self.backend_updates.borrow_and_update());
        // A subscription refers to its queue by index, and cannot outlive that queue's leases.
        if self.dispatcher.has_ever_subscribed() && new_backend.subscribers != self.backend.subscribers {
            return Err(StompSessionRejection::Reloaded);
        }
        self.backend = new_backend;

        if let Some(old_user) = &self.authenticated_user {
            let user = self
                .backend
                .users
                .reauthenticate(old_user, &self.client.certificate_names)
                .await?;
            self.authenticated_user = Some(user);
        }

        // The queue of a waiting frame may have a different index now.
        self.queue_awaiting_capacity = None;
        let permissions = self.authenticated_user.as_ref().map(|user| user.permissions.clone());
        self.session
            .on_reload(Arc::clone(&self.backend.settings), permissions)
    }
}
