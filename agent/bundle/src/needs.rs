//! Derives the certificates and passcodes that a topology needs. It does no I/O.
//!
//! A path on a host has one content. If the topology names the same path for several logins or nodes on a host, they
//! therefore share a passcode or certificate.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::discriminant;
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use topology::flows::OutboundServerSettings;
use topology::model::{
    Agent, Endpoint, ListenProtocol, Mesh, NodeSettingsRef, StompUpstream, TlsClientSettings, User,
    is_loopback,
};

use super::node_files::{Content, NodeFile, Server, is_managed_by_host, node_files};
use super::report::Report;

/// The holder of the Prometheus client certificate. No node can have this name, because it contains a dot.
pub(super) const SCRAPER: &str = "prometheus.scraper";

/// A login at a broker or agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Account<'m> {
    pub(super) server: &'m str,
    pub(super) login: &'m str,
}

impl<'m> Account<'m> {
    /// Returns its settings, if the server is an agent that has this user.
    pub(super) fn user(self, mesh: &'m Mesh) -> Option<&'m User> {
        let agent = mesh.agents.iter().find(|agent| agent.name == self.server)?;
        agent.users.iter().find(|user| user.login == self.login)
    }
}

/// Where the content of a node's file comes from.
pub(super) enum Source<'m> {
    Authorities,
    Certificate,
    Key,
    CertificateAndKey,
    Passcode(Account<'m>),
    PasscodeHash(Account<'m>),
    /// The operator supplies it for this third party.
    Supplied(&'m Endpoint),
}

impl<'m> Source<'m> {
    /// Determines the source of `file`. Fails if no content could serve all its uses.
    pub(super) fn of(node: &str, file: &NodeFile<'m>) -> Result<Self> {
        let mut source = None;
        for usage in &file.uses {
            let next = match (usage.server, usage.content) {
                (Server::ThirdParty(endpoint), _) => Self::Supplied(endpoint),
                (_, Content::Authorities) => Self::Authorities,
                (_, Content::Certificate) => Self::Certificate,
                (_, Content::Key) => Self::Key,
                (Server::InMesh(server), Content::Passcode { login }) => {
                    Self::Passcode(Account { server, login: login.unwrap_or_default() })
                }
                (Server::InMesh(server), Content::PasscodeHash { login }) => {
                    Self::PasscodeHash(Account { server, login })
                }
            };

            source = Some(match (source, next) {
                (None | Some(Self::Supplied(_)), next) => next,
                (Some(source), Self::Supplied(_)) => source,
                (Some(source), next) if discriminant(&source) == discriminant(&next) => source,
                (Some(source), next) if source.is_identity() && next.is_identity() => Self::CertificateAndKey,
                _ => bail!(
                    "`{node}` uses {} for different kinds of credential; give each its own path in the topology",
                    file.path.display()
                ),
            });
        }
        source.with_context(|| format!("`{node}` does not use {}", file.path.display()))
    }

    fn is_identity(&self) -> bool {
        matches!(self, Self::Certificate | Self::Key | Self::CertificateAndKey)
    }
}

/// The requirements for one certificate.
#[derive(Debug, Default)]
pub(super) struct CertificateNeeds<'m> {
    /// The nodes that share it, or one broker, or [`SCRAPER`].
    pub(super) holders: BTreeSet<&'m str>,
    /// The names and addresses that its clients verify.
    pub(super) hosts: BTreeSet<String>,
    /// Further names and addresses for a generated certificate.
    pub(super) optional_hosts: BTreeSet<String>,
    /// The names that log it in at agents.
    pub(super) user_names: BTreeSet<&'m str>,
    /// Whether it is presented as a client certificate.
    pub(super) is_client: bool,
    /// Whether a client verifies it with CAs that no bundle provides.
    pub(super) needs_public_ca: bool,
}

/// All credentials that a topology needs.
pub(super) struct Needs<'m> {
    pub(super) certificates: Vec<CertificateNeeds<'m>>,
    /// The accounts, grouped by the passcode that they share.
    pub(super) passcodes: Vec<BTreeSet<Account<'m>>>,
    /// Whether any bundle contains the CA certificate or needs it for verification.
    pub(super) needs_ca: bool,
}

/// The nodes and accounts that use one path on one host.
#[derive(Default)]
struct PathUsers<'m> {
    nodes: BTreeSet<&'m str>,
    has_node_without_host: bool,
    certificate_holders: BTreeSet<&'m str>,
    accounts: BTreeSet<Account<'m>>,
}

impl<'m> Needs<'m> {
    pub(super) fn of(mesh: &'m Mesh, report: &mut Report) -> Result<Self> {
        let mut needs_ca = false;
        let mut paths: BTreeMap<_, PathUsers<'m>> = BTreeMap::new();
        for node in mesh.nodes() {
            for file in node_files(mesh, node) {
                let users = paths.entry((machine(node), file.path)).or_default();
                users.nodes.insert(node.name);
                users.has_node_without_host |= node.host.is_none();
                users.accounts.extend(accounts_of(&file));

                if !file.is_managed_by_host() {
                    let source = Source::of(node.name, &file)?;
                    needs_ca |= matches!(source, Source::Authorities);
                    if source.is_identity() {
                        users.certificate_holders.insert(node.name);
                    }
                }
            }
        }

        let mut holders = Vec::new();
        let mut passcodes = Vec::new();
        for ((_, path), users) in paths {
            users.check_sharing(path, report)?;
            merge_group(&mut holders, users.certificate_holders);
            merge_group(&mut passcodes, users.accounts);
        }

        let certificates = holders
            .into_iter()
            .map(|holders| CertificateNeeds { holders, ..CertificateNeeds::default() })
            .collect();
        let mut needs = Self { certificates, passcodes, needs_ca };
        needs.add_brokers(mesh);
        needs.add_scraper(mesh);
        for node in mesh.nodes() {
            needs.add_listeners(node);
            needs.add_connections(mesh, node);
        }

        needs.needs_ca |= !needs.certificates.is_empty();
        Ok(needs)
    }

    fn certificate_of(&mut self, holder: &str) -> Option<&mut CertificateNeeds<'m>> {
        self.certificates
            .iter_mut()
            .find(|needs| needs.holders.contains(holder))
    }

    fn add_brokers(&mut self, mesh: &'m Mesh) {
        for broker in mesh.brokers.iter().filter(|broker| !broker.stomp.is_external) {
            let mut needs = CertificateNeeds {
                holders: [broker.name.as_str()].into(),
                ..CertificateNeeds::default()
            };
            if broker.stomp.tls.is_some() {
                needs
                    .hosts
                    .extend(broker.stomp.endpoints.iter().map(|endpoint| endpoint.host.clone()));
            }

            if let Some(api) = &broker.management {
                merge_group(
                    &mut self.passcodes,
                    [Account { server: &broker.name, login: &api.login }].into(),
                );
                for url in api.urls.iter().filter(|url| url.is_tls) {
                    needs.hosts.insert(url.endpoint.host.clone());
                    needs.needs_public_ca |= !trusts_bundled_ca(&api.tls);
                }
            }

            if !needs.hosts.is_empty() {
                self.certificates.push(needs);
            }
        }

        // Brokers with a common address are virtual hosts of one server, where a login has one passcode.
        let mut accounts_by_address: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for &account in self.passcodes.iter().flatten() {
            let Some(broker) = mesh.brokers.iter().find(|broker| broker.name == account.server) else {
                continue;
            };
            for endpoint in &broker.stomp.endpoints {
                accounts_by_address
                    .entry((endpoint.to_string(), account.login))
                    .or_default()
                    .insert(account);
            }
        }
        for accounts in accounts_by_address.into_values() {
            merge_group(&mut self.passcodes, accounts);
        }
    }

    fn add_scraper(&mut self, mesh: &Mesh) {
        if mesh
            .nodes()
            .any(|node| node.listen.tls_address(ListenProtocol::Status).is_some())
        {
            self.certificates.push(CertificateNeeds {
                holders: [SCRAPER].into(),
                is_client: true,
                ..CertificateNeeds::default()
            });
        }
    }

    fn add_listeners(&mut self, node: NodeSettingsRef<'m>) {
        let Some(needs) = self.certificate_of(node.name) else {
            return;
        };
        needs.optional_hosts.extend(node.host.map(str::to_owned));

        for (_, address) in node.listen.ports.iter().filter(|(scheme, _)| scheme.is_tls) {
            let ip = address.ip().to_canonical();
            if !ip.is_unspecified() {
                needs.optional_hosts.insert(ip.to_string());
            }

            match machine(node) {
                Some(host) if !ip.is_loopback() => _ = needs.hosts.insert(host),
                _ => needs
                    .optional_hosts
                    .extend(["localhost", "127.0.0.1", "::1"].map(str::to_owned)),
            }
        }
    }

    fn add_connections(&mut self, mesh: &'m Mesh, node: NodeSettingsRef<'m>) {
        for connection in node.outbound_connections() {
            let OutboundServerSettings::Stomp(upstream) = connection.server else {
                continue;
            };
            let Some(tls) = &upstream.tls else { continue };

            // Each agent in a failover list has one endpoint.
            for (&server, endpoint) in connection.remote_nodes.iter().zip(&upstream.endpoints) {
                if let Some(needs) = self.certificate_of(server) {
                    needs.hosts.insert(endpoint.host.clone());
                    needs.needs_public_ca |= !trusts_bundled_ca(tls);
                }

                if tls.identity.is_some()
                    && let Some(needs) = self.certificate_of(node.name)
                {
                    match mesh.agents.iter().find(|agent| agent.name == server) {
                        Some(agent) => {
                            needs.is_client |= agent.tls.as_ref().is_some_and(|tls| tls.client_ca.is_some());
                            needs
                                .user_names
                                .extend(certificate_name_at(agent, node.name, upstream));
                        }
                        None => needs.is_client = true,
                    }
                }
            }
        }
    }
}

impl PathUsers<'_> {
    /// Reports credentials that are shared only because they have the same path.
    fn check_sharing(&self, path: &Path, report: &mut Report) -> Result<()> {
        let path = path.display();
        let logins: BTreeSet<_> = self.accounts.iter().map(|account| account.login).collect();
        if logins.len() < 2 && self.certificate_holders.len() < 2 {
            return Ok(());
        }

        ensure!(
            self.nodes.len() == 1 || !self.has_node_without_host,
            "{} need different credentials in {path}, but nodes without `host` count as one machine; set `host` for \
             each node, or give each its own path",
            quoted_list(&self.nodes)
        );

        if logins.len() > 1 {
            report.warn(format!(
                "the logins {} share one passcode, because they use {path} on one host; give each its own path to \
                 separate them",
                quoted_list(&logins)
            ));
        } else {
            report.warn(format!(
                "{} share one certificate, because they use the same files on one host; give each its own `tls.cert` \
                 and `tls.key` to separate them",
                quoted_list(&self.certificate_holders)
            ));
        }
        Ok(())
    }
}

/// Returns the name of the machine of `node`. `None` is the machine of all nodes with no `host`, or a loopback one.
pub(super) fn machine(node: NodeSettingsRef<'_>) -> Option<String> {
    let host = node.host.filter(|host| !is_loopback(host))?;
    Some(host.trim_end_matches('.').to_ascii_lowercase())
}

fn accounts_of<'m>(file: &NodeFile<'m>) -> Vec<Account<'m>> {
    let mut accounts = Vec::new();
    for usage in &file.uses {
        let Server::InMesh(server) = usage.server else { continue };
        match usage.content {
            Content::Passcode { login } => {
                accounts.push(Account { server, login: login.unwrap_or_default() })
            }
            Content::PasscodeHash { login } => accounts.push(Account { server, login }),
            Content::Authorities | Content::Certificate | Content::Key => {}
        }
    }
    accounts
}

fn trusts_bundled_ca(tls: &TlsClientSettings) -> bool {
    tls.ca.as_deref().is_some_and(|path| !is_managed_by_host(path))
}

/// Returns the name that `agent` expects in the certificate of the node `client`.
fn certificate_name_at<'m>(agent: &'m Agent, client: &str, upstream: &StompUpstream) -> Option<&'m str> {
    let is_client = |user: &&User| match (&upstream.login, &user.node) {
        (Some(login), _) => user.login == *login,
        (None, Some(node)) => node == client,
        (None, None) => user.login == client,
    };
    agent
        .users
        .iter()
        .filter(is_client)
        .find_map(|user| user.certificate.as_deref())
}

/// Adds `group` to the disjoint `groups`, and merges it with those that it overlaps.
fn merge_group<T: Ord>(groups: &mut Vec<BTreeSet<T>>, mut group: BTreeSet<T>) {
    if group.is_empty() {
        return;
    }
    while let Some(index) = groups.iter().position(|other| !other.is_disjoint(&group)) {
        group.extend(groups.remove(index));
    }
    groups.push(group);
}

fn quoted_list(names: &BTreeSet<&str>) -> String {
    let quoted: Vec<_> = names.iter().map(|name| format!("`{name}`")).collect();
    quoted.join(" and ")
}
