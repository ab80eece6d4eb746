//! `packetboat topology check --node`: preflight checks for running a node on this host. Verifies that the node can
//! read its files, bind its ports, write its spool, log in to its upstreams, use their queues and query graphite-web.

mod queues;

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::future::ready;
use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::topology::flows::{OutboundConnection, OutboundServerSettings};
use ::topology::model::{
    AgentOrConsumer, DEFAULT_SPOOL_BYTES, DatabaseUpstream, Endpoint, GraphiteConfirmMode, Mesh,
    NodeSettingsRef, PasscodeHashSetting, PollTarget, StompUpstream, TlsServerSettings,
};
use access::clients::bind;
use access::users::check_hash_file;
use anyhow::{Context, Result, anyhow, bail, ensure};
use delivery::check_graphite_web;
use forwarder::Clock;
use forwarder::connect::{CONNECT_TIMEOUT, connect_tcp, find_own_listener, is_send_queue_hidden};
use forwarder::sink::prometheus;
use forwarder::stomp::{self, StompClientSettings};
use forwarder::tls::{CertificateWithKey, TrustStore};
use futures_util::future::{LocalBoxFuture, join_all};
use inputs::graphite::{UnixSocketError, is_stale_socket};
use inputs::poll::munin::MuninConnection;
use inputs::poll::prometheus as exporters;
use pipeline::links::consumer_spool_config;
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use socket2::Type;
use spool::{disk_free_bytes, memory_file_system};
use tokio::sync::Semaphore;

use crate::cli::escape::EscapedLine;
use crate::cli::local_node::node_dir;
use crate::cli::pipe::PipeTolerantWriter;
use crate::cli::query::block_on;
use crate::cli::{CliError, STATE_ROOT_DIR, wrap};

/// systemd creates this runtime directory.
const RUNTIME_DIR: &str = "/run/packetboat";
/// Maximum number of concurrent checks. Each uses a file descriptor, and an agent may poll thousands of targets.
const MAX_CONCURRENT_CHECKS: usize = 32;
/// The Graphite protocol does not identify the server implementation.
const GRAPHITE_DURABILITY_NOTE: &str = "; durability depends on the receiver and its settings, see \
     \"Graphite acknowledgements\" in /usr/share/doc/packetboat/docs/reference/databases.md";
/// The columns of `/proc/net/tcp`.
const LOCAL_ADDRESS_COLUMN: usize = 1;
const INODE_COLUMN: usize = 9;
const MIB: u64 = 1 << 20;

/// Runs the checks and prints the results. Failures come last, where they are most visible.
pub(super) fn run_preflight_checks(mesh: &Mesh, node: NodeSettingsRef<'_>) -> Result<(), CliError> {
    let results = collect_check_outcomes(mesh, node, None)?;

    let mut out = PipeTolerantWriter(wrap::stdout());
    for outcome in &results {
        let label = if outcome.result.is_ok() { "ok" } else { "FAULT" };
        writeln!(out, "{}", EscapedLine(outcome.format(label)))?;
    }

    if geteuid().is_root() {
        writeln!(
            out,
            "running as root, which can read every file; use sudo -u packetboat to check the node's permissions"
        )?;
    }

    let failures = results.iter().filter(|outcome| outcome.result.is_err()).count();
    if failures > 0 {
        return Err(anyhow!("{failures} of {} checks failed", results.len()).into());
    }
    Ok(())
}

/// Runs the checks, and returns the failures last. The ports of the process `replaced_pid` count as free.
pub(in crate::cli) fn collect_check_outcomes(
    mesh: &Mesh,
    node: NodeSettingsRef<'_>,
    replaced_pid: Option<&str>,
) -> Result<Vec<CheckOutcome>> {
    let mut all_checks = build_host_checks(node, replaced_pid);
    all_checks.extend(build_graphite_web_checks(node));
    all_checks.extend(queues::build_checks(mesh, node));
    all_checks.extend(build_sender_verification_checks(mesh, node));

    let semaphore = Semaphore::new(MAX_CONCURRENT_CHECKS);
    let tasks = all_checks
        .into_iter()
        .map(async |PreflightCheck { kind, subject, result }| {
            let _permit = semaphore.acquire().await;
            CheckOutcome { kind, subject, result: result.await }
        });
    let mut outcomes = block_on(join_all(tasks))?;
    outcomes.sort_by_key(|outcome| outcome.result.is_err());
    Ok(outcomes)
}

/// The type of resource that a check tests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub(in crate::cli) enum CheckKind {
    Spool,
    Listener,
    Certificate,
    User,
    Upstream,
    #[strum(serialize = "upstream")]
    PollTarget,
    #[strum(serialize = "reports")]
    GraphiteWeb,
    #[strum(serialize = "reply queue")]
    ReplyQueue,
    #[strum(serialize = "data queue")]
    PrivateQueue,
    #[strum(serialize = "senders")]
    SenderVerification,
}

/// A finished check.
pub(in crate::cli) struct CheckOutcome {
    pub(in crate::cli) kind: CheckKind,
    pub(in crate::cli) subject: String,
    pub(in crate::cli) result: Result<String>,
}

impl CheckOutcome {
    /// Formats a table row that starts with `label`. The row is not escaped.
    pub(in crate::cli) fn format(&self, label: &str) -> String {
        let text = match &self.result {
            Ok(text) => text.clone(),
            Err(error) => format!("{error:#}"),
        };
        format!("{label:5}  {:11}  {}: {text}", self.kind, self.subject)
    }
}

/// One check.
struct PreflightCheck<'m> {
    kind: CheckKind,
    /// The resource, such as a path or an address.
    subject: String,
    /// A success message, or the error and its remedy.
    result: LocalBoxFuture<'m, Result<String>>,
}

impl<'m> PreflightCheck<'m> {
    fn new(
        kind: CheckKind,
        subject: impl ToString,
        result: impl Future<Output = Result<String>> + 'm,
    ) -> Self {
        Self { kind, subject: subject.to_string(), result: Box::pin(result) }
    }
}

/// Returns a check for each host-dependent setting of `node`.
fn build_host_checks<'m>(node: NodeSettingsRef<'m>, replaced_pid: Option<&str>) -> Vec<PreflightCheck<'m>> {
    let (dir, max_size_bytes, users) = match node.definition {
        AgentOrConsumer::Agent(agent) => (agent.spool.dir.clone(), agent.spool.max_size_bytes, &*agent.users),
        AgentOrConsumer::Consumer(consumer) => {
            let dir = match std::env::var_os("STATE_DIRECTORY") {
                Some(dir) => PathBuf::from(dir),
                None => node_dir(node),
            };
            let spool = consumer_spool_config(consumer, dir);
            (spool.dir, spool.max_size_bytes, &[][..])
        }
    };

    // The PID of the node's current or most recent process.
    let pid = fs::read_to_string(dir.join("spool.lock"))
        .unwrap_or_default()
        .trim()
        .to_owned();
    let mut checks = vec![PreflightCheck::new(
        CheckKind::Spool,
        dir.display(),
        ready(check_spool_dir(&dir, max_size_bytes, matches!(node.definition, AgentOrConsumer::Agent(_)))),
    )];

    for &(key, address) in &node.listen.ports {
        let result = check_port_available(address, node.listen.has_udp(key), &pid, replaced_pid);
        checks.push(PreflightCheck::new(CheckKind::Listener, format!("{key} {address}"), ready(result)));
    }
    if let Some(path) = &node.listen.unix {
        checks.push(PreflightCheck::new(
            CheckKind::Listener,
            format!("unix {}", path.display()),
            check_unix_socket_available(path, pid),
        ));
    }

    if let Some(tls) = node.tls {
        checks.push(PreflightCheck::new(
            CheckKind::Certificate,
            tls.identity.cert.display(),
            check_certificate(tls),
        ));
    }

    for user in users {
        let Some(PasscodeHashSetting::File(path)) = &user.passcode else {
            continue;
        };
        checks.push(PreflightCheck::new(CheckKind::User, path.display(), async move {
            check_hash_file(path).await?;
            Ok(format!("contains the passcode hash for `{}`", user.login))
        }));
    }

    for OutboundConnection { server, purpose, .. } in node.outbound_connections() {
        let via_proxy = server
            .proxy()
            .map(|proxy| format!(" through {proxy}"))
            .unwrap_or_default();
        let kind = match server {
            OutboundServerSettings::PollTarget(_) => CheckKind::PollTarget,
            _ => CheckKind::Upstream,
        };
        for endpoint in server.endpoints() {
            let is_direct_link = server.direct_link_endpoints().contains(endpoint);
            let listeners = node
                .listen
                .ports
                .iter()
                .filter(|_| is_direct_link)
                .map(|&(_, address)| address)
                .collect();
            let result = check_upstream(server, endpoint.clone(), node.name, listeners);
            checks.push(PreflightCheck::new(kind, format!("{endpoint}{via_proxy} ({purpose})"), result));
        }
    }
    checks
}

/// Returns a check for each distinct `graphite_web` of `node`.
fn build_graphite_web_checks(node: NodeSettingsRef<'_>) -> Vec<PreflightCheck<'_>> {
    let mut webs = Vec::new();
    for connection in node.outbound_connections() {
        if let OutboundServerSettings::Database(DatabaseUpstream::Graphite(graphite)) = connection.server
            && let Some(web) = &graphite.web
            && !webs.contains(&web)
        {
            webs.push(web);
        }
    }

    let mut checks = Vec::new();
    for web in webs {
        let subject = format!("{} (graphite_web)", web.url.endpoint);
        checks.push(PreflightCheck::new(CheckKind::GraphiteWeb, subject, async {
            check_graphite_web(web).await?;
            Ok("has carbon's recent counters".to_owned())
        }));
    }
    checks
}

/// Returns a check for each broker with `verify_senders` that `node` connects to.
fn build_sender_verification_checks<'m>(mesh: &Mesh, node: NodeSettingsRef<'m>) -> Vec<PreflightCheck<'m>> {
    let mut upstreams = BTreeMap::new();
    for connection in node.outbound_connections() {
        if let OutboundServerSettings::Stomp(upstream) = connection.server
            && let [broker] = connection.remote_nodes[..]
            && mesh.verifies_senders_at(broker)
        {
            upstreams.insert(broker, upstream);
        }
    }

    let mut checks = Vec::new();
    for (broker, upstream) in upstreams {
        checks.push(PreflightCheck::new(CheckKind::SenderVerification, broker, async move {
            let connection = stomp::connect(upstream, Some(node.name), &StompClientSettings::default()).await?;
            ensure!(
                connection.connected_frame().may_be_rabbitmq(),
                "`verify_senders` is unavailable, because only RabbitMQ validates the login in a message; remove the key"
            );
            connection.close(CONNECT_TIMEOUT).await.ok();
            Ok("validates the login in each message".to_owned())
        }));
    }
    checks
}

/// Checks that the spool directory is writable and that the disk has enough space for the spool size limit.
fn check_spool_dir(dir: &Path, max_size_bytes: Option<u64>, has_backlog: bool) -> Result<String> {
    let existing_dir = dir
        .ancestors()
        .find(|ancestor| ancestor.exists())
        .unwrap_or(Path::new("/"));
    ensure!(
        existing_dir.is_dir(),
        "{} is not a directory; move it or choose another `spool.dir`",
        existing_dir.display()
    );

    // systemd creates this directory when it starts the unit.
    let is_created_by_systemd = existing_dir != dir && dir.starts_with(STATE_ROOT_DIR);
    if !is_created_by_systemd && let Err(error) = access(existing_dir, Access::WRITE_OK) {
        let dir = dir.display();
        let existing_dir = existing_dir.display();
        bail!(
            "this user cannot write to {existing_dir}: {error}; run: install -d -m 0750 -o packetboat -g packetboat {dir}"
        );
    }

    if has_backlog && let Some(file_system) = memory_file_system(existing_dir) {
        bail!(
            "is on a {file_system} file system, so a reboot would lose the backlog; choose a `spool.dir` on a disk"
        );
    }

    let free_bytes = disk_free_bytes(existing_dir)
        .with_context(|| format!("cannot determine free space in {}", existing_dir.display()))?;
    let available_bytes = free_bytes + directory_size_bytes(dir);
    let limit = max_size_bytes.unwrap_or_else(|| DEFAULT_SPOOL_BYTES.min(available_bytes / 2));

    let limit_mib = limit / MIB;
    let available_mib = available_bytes / MIB;
    ensure!(
        limit <= available_bytes,
        "can grow to {limit_mib} MiB, but only {available_mib} MiB is available; free up disk space or lower `spool.max_size`"
    );
    Ok(format!("can grow to {limit_mib} MiB, {available_mib} MiB available"))
}

/// Returns the total size of the files in a directory.
fn directory_size_bytes(dir: &Path) -> u64 {
    let Ok(entries) = fs::read_dir(dir) else { return 0 };
    entries
        .flatten()
        .filter_map(|entry| entry.metadata().ok())
        .map(|metadata| metadata.len())
        .sum()
}

/// Checks that a port is free or in use by this node.
fn check_port_available(
    address: SocketAddr,
    has_udp: bool,
    pid: &str,
    replaced_pid: Option<&str>,
) -> Result<String> {
    match try_bind(address, has_udp) {
        Ok(()) => Ok("is free".to_owned()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let is_own = is_process_listening(pid, address.port());
            if !is_own && replaced_pid.is_some_and(|pid| is_process_listening(pid, address.port())) {
                return Ok("is in use by the agent that this node replaces".to_owned());
            }
            ensure!(is_own, "another program is using this port; stop it or choose another port");
            Ok(format!("is in use by this node, process {pid}"))
        }
        Err(error) => bail!("cannot listen on this address: {}", bind::explain_bind_error(&error, address)),
    }
}

/// Binds a port and releases it again.
fn try_bind(address: SocketAddr, has_udp: bool) -> io::Result<()> {
    bind::bind_socket(address, Type::STREAM)?.listen(bind::LISTEN_BACKLOG)?;
    if has_udp {
        bind::bind_socket(address, Type::DGRAM)?;
    }
    Ok(())
}

/// Checks that a Unix socket can be created or is in use by this node.
async fn check_unix_socket_available(path: &Path, pid: String) -> Result<String> {
    match is_stale_socket(path).await {
        Ok(_) => {}
        Err(UnixSocketError::InUse { process: Some(id), .. }) if id.to_string() == pid => {
            return Ok(format!("is in use by this node, process {pid}"));
        }
        Err(error) => return Err(error.into()),
    }

    let dir = path.parent().unwrap_or(path);
    if dir != Path::new(RUNTIME_DIR) {
        access(dir, Access::WRITE_OK).with_context(|| {
            format!("this user cannot write to {}; choose a path in {RUNTIME_DIR}", dir.display())
        })?;
    }
    Ok("is free".to_owned())
}

/// Whether a process listens on a port. Matches the inodes of its file descriptors against the TCP tables in `/proc`.
fn is_process_listening(pid: &str, port: u16) -> bool {
    let inodes = read_socket_inodes(pid);
    let port_suffix = format!(":{port:04X}");

    for protocol in ["tcp", "tcp6"] {
        let table = fs::read_to_string(format!("/proc/{pid}/net/{protocol}")).unwrap_or_default();
        for line in table.lines() {
            let fields: Vec<_> = line.split_whitespace().collect();
            let has_port = fields
                .get(LOCAL_ADDRESS_COLUMN)
                .is_some_and(|address| address.ends_with(&port_suffix));
            let is_own_socket = fields.get(INODE_COLUMN).is_some_and(|inode| inodes.contains(*inode));
            if has_port && is_own_socket {
                return true;
            }
        }
    }
    false
}

/// Returns the inodes of the sockets that a process has open.
fn read_socket_inodes(pid: &str) -> HashSet<String> {
    let mut inodes = HashSet::new();
    let Ok(descriptors) = fs::read_dir(format!("/proc/{pid}/fd")) else {
        return inodes;
    };

    for descriptor in descriptors.flatten() {
        if let Ok(target) = fs::read_link(descriptor.path())
            && let Some(target) = target.to_str()
            && let Some(rest) = target.strip_prefix("socket:[")
            && let Some(inode) = rest.strip_suffix(']')
        {
            inodes.insert(inode.to_owned());
        }
    }
    inodes
}

/// Checks the listener certificate, its key, and the client CAs.
async fn check_certificate(tls: &TlsServerSettings) -> Result<String> {
    let identity = CertificateWithKey::load(&tls.identity).await?;
    if let Some(client_ca) = &tls.client_ca {
        TrustStore::from_file(client_ca).await?;
    }

    if let Some(error) = identity
        .certificate()
        .validity_period_error(Clock::system().now_seconds())
    {
        bail!("{error}; replace it");
    }
    Ok(format!("is valid for {}", identity.certificate().format_hosts()))
}

/// Connects to one endpoint of `server` in the same way as `node` would. It must not be among the `own_listeners`.
async fn check_upstream(
    server: OutboundServerSettings<'_>,
    endpoint: Endpoint,
    node: &str,
    own_listeners: Vec<SocketAddr>,
) -> Result<String> {
    if let Some(listener) = find_own_listener(&endpoint, &own_listeners).await {
        bail!(
            "is this node's own listener {listener}, so metrics would circulate; change the address or the listener's port"
        );
    }

    Ok(match server {
        // Logging in also checks the passcode file and the TLS files.
        OutboundServerSettings::Stomp(upstream) => {
            let single_upstream = StompUpstream { endpoints: vec![endpoint], ..upstream.clone() };
            stomp::connect(&single_upstream, Some(node), &StompClientSettings::default()).await?;
            let certificate = if single_upstream.tls.is_some() {
                "certificate is valid, "
            } else {
                ""
            };
            format!("{certificate}login succeeded")
        }
        // Graphite cannot be tested any further without sending a metric.
        OutboundServerSettings::Database(DatabaseUpstream::Graphite(graphite)) => {
            ensure!(
                graphite.confirm != GraphiteConfirmMode::Kernel || !is_send_queue_hidden(),
                "this host's kernel does not report which bytes were acknowledged; remove `confirm: kernel`"
            );
            connect_tcp(&endpoint, CONNECT_TIMEOUT).await?;
            format!("accepts connections{GRAPHITE_DURABILITY_NOTE}")
        }
        OutboundServerSettings::Database(DatabaseUpstream::Prometheus(upstream)) => {
            describe_backfill_window(prometheus::check_database_write_access(upstream).await?)
        }
        OutboundServerSettings::PollTarget(PollTarget::Munin { .. }) => {
            format!("is the munin-node for {}", MuninConnection::open(&endpoint).await?.host)
        }
        OutboundServerSettings::PollTarget(PollTarget::Prometheus(exporter)) => {
            exporters::run_trial_scrape(exporter)
                .await
                .with_context(|| exporter.url.redacted_path())?
        }
    })
}

/// Describes the longest outage that Prometheus can backfill with this `out_of_order_time_window`. Without that
/// setting, it accepts samples up to one hour older than its newest sample.
fn describe_backfill_window(window: Option<Duration>) -> String {
    const MIN_BACKFILL_WINDOW: Duration = Duration::from_secs(3600);
    let Some(window) = window else {
        return "accepts remote write".to_owned();
    };

    let setting = if window.is_zero() {
        "no".to_owned()
    } else {
        format!("{} of", forwarder::RoundedDuration(window))
    };
    format!(
        "accepts remote write; with {setting} `out_of_order_time_window` it can backfill an outage of {}, and older \
         samples are set aside",
        forwarder::RoundedDuration(window.max(MIN_BACKFILL_WINDOW))
    )
}
