//! Lists the credential files that a node reads, and what it uses them for.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use topology::flows::{OutboundConnection, OutboundServerSettings};
use topology::model::{
    AgentOrConsumer, DatabaseUpstream, Endpoint, Mesh, NodeSettingsRef, PasscodeHashSetting, PollTarget,
    StompUpstream, TlsClientSettings, TlsIdentityFiles,
};

use super::archive::{MANIFEST_FILE, TOPOLOGY_FILE, is_file_name_character};

/// The directories whose files belong to the system or to another program, such as systemd credentials and public CAs.
const HOST_MANAGED_DIRS: &[&str] =
    &["/run", "/var/run", "/usr/share", "/etc/ssl", "/etc/pki", "/etc/letsencrypt", "/etc/puppetlabs"];

/// A file that the topology names for a node.
#[derive(Debug)]
pub struct NodeFile<'m> {
    /// Its path on the node's host.
    pub path: &'m Path,
    /// Its name in the node's bundle.
    pub name: String,
    /// The node's uses of the file. Never empty.
    pub(super) uses: Vec<FileUse<'m>>,
}

impl NodeFile<'_> {
    /// Whether it contains a key, a passcode or a passcode hash.
    pub fn is_secret(&self) -> bool {
        self.uses
            .iter()
            .any(|usage| !matches!(usage.content, Content::Authorities | Content::Certificate))
    }

    /// Whether another program provides it, so that a bundle must not replace it.
    pub(crate) fn is_managed_by_host(&self) -> bool {
        is_managed_by_host(self.path)
    }
}

pub(super) fn is_managed_by_host(path: &Path) -> bool {
    HOST_MANAGED_DIRS.iter().any(|dir| path.starts_with(dir))
}

/// One reason to read a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileUse<'m> {
    pub(super) content: Content<'m>,
    pub(super) server: Server<'m>,
}

/// The required content of a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Content<'m> {
    Authorities,
    Certificate,
    Key,
    Passcode { login: Option<&'m str> },
    PasscodeHash { login: &'m str },
}

/// The server side of the connections that a file is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Server<'m> {
    /// A broker or a node, possibly the one that reads the file.
    InMesh(&'m str),
    /// A database, exporter, proxy or external broker. Its credentials cannot be generated.
    ThirdParty(&'m Endpoint),
}

impl<'m> Server<'m> {
    fn for_stomp(name: &'m str, upstream: &'m StompUpstream) -> Self {
        if upstream.is_external {
            Self::ThirdParty(&upstream.endpoints[0])
        } else {
            Self::InMesh(name)
        }
    }
}

/// Returns the files that `node` reads, sorted by path.
pub fn node_files<'m>(mesh: &'m Mesh, node: NodeSettingsRef<'m>) -> Vec<NodeFile<'m>> {
    let mut uses = UsesByPath::default();
    uses.add_own_files(node);
    for connection in node.outbound_connections() {
        uses.add_connection(&connection);
    }

    // Operators watch the mesh from its receiving end. Sites have no need for the monitoring login.
    if reads_from_broker(node) {
        for broker in &mesh.brokers {
            let Some(api) = &broker.management else { continue };
            let server = Server::for_stomp(&broker.name, &broker.stomp);
            uses.add_passcode(Some(&api.passcode_file), Some(&api.login), server);
            uses.add_tls(&api.tls, server);
        }
    }

    let mut taken_names = BTreeSet::from([MANIFEST_FILE.to_owned(), TOPOLOGY_FILE.to_owned()]);
    let mut files = Vec::new();
    for (path, uses) in uses.0 {
        files.push(NodeFile { path, name: take_unique_name(path, &mut taken_names), uses });
    }
    files
}

fn reads_from_broker(node: NodeSettingsRef<'_>) -> bool {
    match node.definition {
        AgentOrConsumer::Agent(agent) => agent.collect.iter().any(|link| !link.upstream.is_agent),
        AgentOrConsumer::Consumer(consumer) => !consumer.broker.is_agent,
    }
}

fn take_unique_name(path: &Path, taken_names: &mut BTreeSet<String>) -> String {
    let file_name = path.file_name().unwrap_or_default().to_string_lossy();
    let mut base_name = file_name.replace(|character| !is_file_name_character(character), "_");
    if base_name.is_empty() || base_name.starts_with(['.', '-']) {
        base_name.insert(0, '_');
    }

    let mut name = base_name.clone();
    let mut number = 1;
    while !taken_names.insert(name.clone()) {
        number += 1;
        name = format!("{number}-{base_name}");
    }
    name
}

#[derive(Default)]
struct UsesByPath<'m>(BTreeMap<&'m Path, Vec<FileUse<'m>>>);

impl<'m> UsesByPath<'m> {
    fn add_own_files(&mut self, node: NodeSettingsRef<'m>) {
        let server = Server::InMesh(node.name);
        self.add_tls(node.client_tls(), server);

        if let Some(tls) = node.tls {
            self.add_identity(&tls.identity, server);
            if let Some(path) = &tls.client_ca {
                self.add(path, Content::Authorities, server);
            }
        }

        if let AgentOrConsumer::Agent(agent) = node.definition {
            for user in &agent.users {
                if let Some(PasscodeHashSetting::File(path)) = &user.passcode {
                    self.add(path, Content::PasscodeHash { login: &user.login }, server);
                }
            }
        }
    }

    fn add_connection(&mut self, connection: &OutboundConnection<'m>) {
        if let Some(proxy) = connection.server.proxy()
            && let Some(user) = &proxy.login
        {
            self.add_passcode(
                Some(&user.passcode_file),
                Some(&user.login),
                Server::ThirdParty(&proxy.endpoint),
            );
        }

        match connection.server {
            OutboundServerSettings::Stomp(upstream) => {
                for name in &connection.remote_nodes {
                    let server = Server::for_stomp(name, upstream);
                    self.add_passcode(upstream.passcode_file.as_deref(), upstream.login.as_deref(), server);
                    if let Some(tls) = &upstream.tls {
                        self.add_tls(tls, server);
                    }
                }
            }
            OutboundServerSettings::Database(DatabaseUpstream::Graphite(graphite)) => {
                let Some(web) = &graphite.web else { return };
                let server = Server::ThirdParty(&web.url.endpoint);
                self.add_passcode(web.passcode_file.as_deref(), web.login.as_deref(), server);
                self.add_tls(&web.tls, server);
            }
            OutboundServerSettings::Database(DatabaseUpstream::Prometheus(database)) => {
                let server = Server::ThirdParty(&database.url.endpoint);
                self.add_passcode(database.passcode_file.as_deref(), database.login.as_deref(), server);
                self.add_tls(&database.tls, server);
            }
            OutboundServerSettings::PollTarget(PollTarget::Prometheus(exporter)) => {
                let server = Server::ThirdParty(&exporter.url.endpoint);
                self.add_passcode(exporter.passcode_file.as_deref(), exporter.login.as_deref(), server);
                self.add_tls(&exporter.tls, server);
            }
            OutboundServerSettings::PollTarget(PollTarget::Munin { .. }) => {}
        }
    }

    fn add_tls(&mut self, tls: &'m TlsClientSettings, server: Server<'m>) {
        if let Some(path) = &tls.ca {
            self.add(path, Content::Authorities, server);
        }
        if let Some(identity) = &tls.identity {
            self.add_identity(identity, server);
        }
    }

    fn add_identity(&mut self, identity: &'m TlsIdentityFiles, server: Server<'m>) {
        self.add(&identity.cert, Content::Certificate, server);
        self.add(&identity.key, Content::Key, server);
    }

    fn add_passcode(&mut self, path: Option<&'m Path>, login: Option<&'m str>, server: Server<'m>) {
        if let Some(path) = path {
            self.add(path, Content::Passcode { login }, server);
        }
    }

    fn add(&mut self, path: &'m Path, content: Content<'m>, server: Server<'m>) {
        self.0.entry(path).or_default().push(FileUse { content, server });
    }
}
