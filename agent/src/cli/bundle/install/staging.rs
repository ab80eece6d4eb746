//! Copies the new credentials to a private directory, so that they can be tested while the old ones stay in use.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use ::topology::Mesh;
use ::topology::model::{
    DatabaseUpstream, PasscodeHashSetting, PollTarget, Proxy, StompUpstream, TlsClientSettings,
    TlsServerSettings, Upstream,
};
use anyhow::{Context, Result};
use tempfile::TempDir;

use super::contents::BundleContents;

/// A tmpfs, so that an interrupted installation leaves no secrets on disk.
const STAGING_PARENT_DIR: &str = "/run";

/// The copies, which are deleted on drop.
pub(super) struct StagedCredentials(TempDir);

impl StagedCredentials {
    pub(super) fn write(contents: &BundleContents) -> Result<Self> {
        let dir = tempfile::Builder::new()
            .prefix("packetboat-install-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir_in(STAGING_PARENT_DIR)
            .context("cannot create a temporary directory")?;

        let staged = Self(dir);
        for (path, credential) in &contents.credentials {
            let copy = staged.path_of_copy(path);
            fs::create_dir_all(copy.parent().unwrap_or(&copy))
                .and_then(|()| fs::write(&copy, &credential.content))
                .and_then(|()| fs::set_permissions(&copy, Permissions::from_mode(0o600)))
                .with_context(|| format!("cannot write {}", copy.display()))?;
        }
        Ok(staged)
    }

    /// Replaces the paths of the copies in `message` with the paths that the operator knows.
    pub(super) fn restore_paths(&self, message: &str) -> String {
        message.replace(&*self.0.path().to_string_lossy(), "")
    }

    /// Returns a mesh whose listeners and connections use the copies.
    pub(super) fn redirect_mesh(&self, mesh: &Mesh) -> Mesh {
        let mut mesh = mesh.clone();
        for agent in &mut mesh.agents {
            self.redirect_listener(agent.tls.as_mut());
            for user in &mut agent.users {
                if let Some(PasscodeHashSetting::File(path)) = &mut user.passcode {
                    self.redirect([path]);
                }
            }

            for link in &mut agent.forward {
                match &mut link.upstream {
                    Upstream::Stomp(upstream) => self.redirect_stomp(upstream),
                    Upstream::Database(database) => self.redirect_database(database),
                }
            }
            for link in &mut agent.collect {
                self.redirect_stomp(&mut link.upstream);
            }
            for poll in &mut agent.poll {
                if let PollTarget::Prometheus(exporter) = &mut poll.target {
                    self.redirect(&mut exporter.passcode_file);
                    self.redirect_client(&mut exporter.tls);
                }
            }
        }

        for consumer in &mut mesh.consumers {
            self.redirect_listener(consumer.tls.as_mut());
            self.redirect_stomp(&mut consumer.broker);
            self.redirect_database(&mut consumer.database);
        }
        mesh
    }

    fn redirect_stomp(&self, upstream: &mut StompUpstream) {
        self.redirect(&mut upstream.passcode_file);
        self.redirect_proxy(upstream.proxy.as_mut());
        if let Some(tls) = &mut upstream.tls {
            self.redirect_client(tls);
        }
    }

    fn redirect_database(&self, database: &mut DatabaseUpstream) {
        match database {
            DatabaseUpstream::Prometheus(upstream) => {
                self.redirect(&mut upstream.passcode_file);
                self.redirect_proxy(upstream.proxy.as_deref_mut());
                self.redirect_client(&mut upstream.tls);
            }
            DatabaseUpstream::Graphite(upstream) => {
                if let Some(web) = &mut upstream.web {
                    self.redirect(&mut web.passcode_file);
                    self.redirect_client(&mut web.tls);
                }
            }
        }
    }

    fn redirect_proxy(&self, proxy: Option<&mut Proxy>) {
        if let Some(Proxy { login: Some(login), .. }) = proxy {
            self.redirect([&mut login.passcode_file]);
        }
    }

    fn redirect_listener(&self, tls: Option<&mut TlsServerSettings>) {
        if let Some(tls) = tls {
            self.redirect([&mut tls.identity.cert, &mut tls.identity.key]);
            self.redirect(&mut tls.client_ca);
        }
    }

    fn redirect_client(&self, tls: &mut TlsClientSettings) {
        self.redirect(&mut tls.ca);
        if let Some(identity) = &mut tls.identity {
            self.redirect([&mut identity.cert, &mut identity.key]);
        }
    }

    fn redirect<'p>(&self, paths: impl IntoIterator<Item = &'p mut PathBuf>) {
        for path in paths {
            let copy = self.path_of_copy(path);
            if copy.is_file() {
                *path = copy;
            }
        }
    }

    fn path_of_copy(&self, path: &Path) -> PathBuf {
        self.0.path().join(path.strip_prefix("/").unwrap_or(path))
    }
}
