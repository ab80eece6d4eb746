//! `packetboat topology check --node`: preflight checks for running a node on this host. Verifies that the node can
//! read its files, bind its ports, write its spool, log in to its upstreams and use their reply queues.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::future::ready;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::Duration;

use ::topology::flows::{Dial, Server};
use ::topology::model::{
    Database, Endpoint, Entry, Mesh, Node, PasscodeHash, PollTarget, SPOOL_BYTES_DEFAULT, StompUpstream,
    TlsServer, Upstream, reply_queue,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use forwarder::Clock;
use forwarder::dial::{CONNECT_TIMEOUT, dial_endpoint};
use forwarder::sink::prometheus;
use forwarder::stomp::{self, StompEnd, StompSettings};
use forwarder::tls::{Authorities, Identity};
use futures_util::future::{LocalBoxFuture, join_all};
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use spool::disk_free_bytes;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::cli::Failure;
use crate::cli::one_line::OneLine;
use crate::cli::reach::block_on;
use crate::clients::bind;
use crate::delivery::acks::Direction;
use crate::delivery::acks::reply::{self, Reply};
use crate::inputs::graphite::{UnixSocketError, is_left_over};
use crate::inputs::poll::munin::Conversation;
use crate::inputs::poll::prometheus as exporters;
use crate::links::consume::DEAD_LETTERS_BYTES_MAX;
use crate::node::admin::covers;
use crate::users::check_hash_file;

/// systemd creates the state directories under this path.
const STATE: &str = "/var/lib/packetboat";
/// systemd creates this runtime directory.
const RUNTIME: &str = "/run/packetboat";
/// Maximum number of concurrent checks. Each uses a file descriptor, and an agent may poll thousands of targets.
const AT_ONCE: usize = 32;
/// How long a broker may take to confirm the use of a reply queue.
const REPLY_RECEIPT_TIMEOUT: Duration = Duration::from_secs(10);
/// The Graphite protocol does not identify the server implementation.
const GRAPHITE_REMARK: &str = "; durability depends on the receiver and its settings, see \
     \"Graphite acknowledgements\" in /usr/share/doc/packetboat/docs/databases.md";

/// Runs the checks and prints the results. Failures come last, where they are most visible.
pub(super) fn check(mesh: &Mesh, node: Node<'_>) -> Result<(), Failure> {
    let turns = Semaphore::new(AT_ONCE);
    let checks = checks(node).into_iter().chain(reply_queues(mesh, node)).map(
        async |Check { kind, subject, found }| {
            let _turn = turns.acquire().await;
            (kind, subject, found.await)
        },
    );
    let mut checks = block_on(join_all(checks))?;
    checks.sort_by_key(|(.., found)| found.is_err());
    let mut out = io::stdout().lock();
    for (kind, subject, found) in &checks {
        let (verdict, text) = match found {
            Ok(text) => ("ok", OneLine(text).to_string()),
            Err(error) => ("FAULT", OneLine(format_args!("{error:#}")).to_string()),
        };
        writeln!(out, "{verdict:5}  {kind:11}  {}: {text}", OneLine(subject))?;
    }
    if geteuid().is_root() {
        writeln!(
            out,
            "running as root, which can read every file; use sudo -u packetboat to check the node's permissions"
        )?;
    }
    match checks.iter().filter(|(.., found)| found.is_err()).count() {
        0 => Ok(()),
        faults => Err(anyhow!("{faults} of {} checks failed", checks.len()).into()),
    }
}

/// One check.
struct Check<'m> {
    /// The type of resource being checked.
    kind: &'static str,
    /// The resource, such as a path or an address.
    subject: String,
    /// A success message, or the error and its remedy.
    found: LocalBoxFuture<'m, Result<String>>,
}

impl<'m> Check<'m> {
    fn new(
        kind: &'static str,
        subject: impl ToString,
        found: impl Future<Output = Result<String>> + 'm,
    ) -> Self {
        Self { kind, subject: subject.to_string(), found: Box::pin(found) }
    }
}

/// Returns a check for each host-dependent setting of `node`.
fn checks(node: Node<'_>) -> Vec<Check<'_>> {
    let (dir, max_size_bytes, users) = match node.entry {
        Entry::Agent(agent) => (agent.spool.dir.clone(), agent.spool.max_size_bytes, &*agent.users),
        Entry::Consumer(_) => {
            let dir = std::env::var_os("STATE_DIRECTORY")
                .map_or_else(|| Path::new(STATE).join(node.name), Into::into);
            (dir, Some(DEAD_LETTERS_BYTES_MAX), &[][..])
        }
    };
    // The PID of the node's current or most recent process.
    let process = fs::read_to_string(dir.join("spool.lock")).unwrap_or_default().trim().to_owned();
    let mut checks = vec![Check::new("spool", dir.display(), ready(spool(&dir, max_size_bytes)))];
    for &(key, address) in &node.listen.ports {
        checks.push(Check::new(
            "listener",
            format!("{key} {address}"),
            ready(listen(address, node.listen.has_udp(key), &process)),
        ));
    }
    if let Some(path) = &node.listen.unix {
        checks.push(Check::new("listener", format!("unix {}", path.display()), listen_unix(path, process)));
    }
    if let Some(tls) = node.tls {
        checks.push(Check::new("certificate", tls.identity.cert.display(), certificate(tls)));
    }
    for user in users {
        let Some(PasscodeHash::File(path)) = &user.passcode else { continue };
        checks.push(Check::new("user", path.display(), async move {
            check_hash_file(path).await?;
            Ok(format!("contains the passcode hash for `{}`", user.login))
        }));
    }
    for Dial { server, purpose, .. } in node.dials() {
        let way = server.proxy().map(|proxy| format!(" through {proxy}")).unwrap_or_default();
        for endpoint in server.endpoints() {
            let found = upstream(server, endpoint.clone(), node.name);
            checks.push(Check::new("upstream", format!("{endpoint}{way} ({purpose})"), found));
        }
    }
    checks
}

/// Returns a check for each reply queue that `node` uses for end-to-end acknowledgements.
fn reply_queues<'m>(mesh: &Mesh, node: Node<'m>) -> impl Iterator<Item = Check<'m>> + use<'m> {
    let (view, mut queues) = (mesh.view(node.name), BTreeMap::new());
    let (links, sources) = match node.entry {
        Entry::Agent(agent) => {
            (&*agent.forward, agent.collect.iter().map(|it| (&it.from, &it.upstream)).collect())
        }
        Entry::Consumer(consumer) => (&[][..], vec![(&consumer.from, &consumer.broker)]),
    };
    for link in
        links.iter().filter(|link| view.acknowledged.keys().any(|backlog| covers(&link.name, backlog)))
    {
        if let Upstream::Stomp(upstream) = &link.upstream {
            queues
                .entry((link.to.concat(), reply_queue(&mesh.name, node.name), Direction::Receive))
                .or_insert(upstream);
        }
    }
    for (broker, upstream) in sources {
        for feed in view.feeds.iter().filter(|it| it.is_acknowledged && it.broker.as_ref() == Some(broker)) {
            queues.insert((broker.clone(), reply_queue(&mesh.name, &feed.sender), Direction::Send), upstream);
        }
    }
    queues.into_iter().map(move |((broker, queue, direction), upstream)| {
        Check::new(
            "reply queue",
            format!("{queue} on {broker}"),
            use_reply_queue(upstream, queue, direction, node.name),
        )
    })
}

/// Subscribes to a reply queue without consuming from it, or sends it an empty reply.
async fn use_reply_queue(
    upstream: &StompUpstream,
    queue: String,
    direction: Direction,
    node: &str,
) -> Result<String> {
    let mut connection = stomp::connect(upstream, Some(node), &StompSettings::default()).await?;
    match direction {
        Direction::Receive => reply::subscribe(&mut connection, &queue, &upstream.send_headers),
        Direction::Send => Reply::default().send(&mut connection, &queue, true, Clock::system().now()),
    }
    let is_rabbitmq = connection.connected().is_rabbitmq();
    match timeout(REPLY_RECEIPT_TIMEOUT, connection.next()).await {
        Ok(Err(StompEnd::Error(error))) => bail!("{error}. {}", reply::remedy(&error)),
        Ok(response) => response?,
        // RabbitMQ 4.4 sends no receipt for a queue that does not exist, but it does report a missing permission.
        Err(_) if is_rabbitmq && direction == Direction::Send => {
            return Ok("not rejected, but not confirmed either; the queue exists once its agent has started"
                .to_owned());
        }
        Err(_) => bail!(StompEnd::Silent(REPLY_RECEIPT_TIMEOUT)),
    };
    connection.close(CONNECT_TIMEOUT).await.ok();
    Ok(format!("this node can {} acknowledgements", <&str>::from(direction)))
}

/// Checks that the spool directory is writable and that the disk has enough space for the spool size limit.
fn spool(dir: &Path, max_size_bytes: Option<u64>) -> Result<String> {
    let existing = dir.ancestors().find(|above| above.exists()).unwrap_or(Path::new("/"));
    ensure!(
        existing.is_dir(),
        "{} is not a directory; move it or choose another `spool.dir`",
        existing.display()
    );
    // systemd creates this directory when it starts the unit.
    let is_made = existing != dir && dir.starts_with(STATE);
    if !is_made && let Err(error) = access(existing, Access::WRITE_OK) {
        let (dir, existing) = (dir.display(), existing.display());
        bail!(
            "this user cannot write to {existing}: {error}; run: install -d -m 0750 -o packetboat -g packetboat {dir}"
        );
    }
    let free = disk_free_bytes(existing)
        .with_context(|| format!("cannot determine free space in {}", existing.display()))?;
    let room = free + used_bytes(dir);
    let limit = max_size_bytes.unwrap_or_else(|| SPOOL_BYTES_DEFAULT.min(room / 2));
    let (limit_mib, room_mib) = (limit >> 20, room >> 20);
    ensure!(
        limit <= room,
        "can grow to {limit_mib} MiB, but only {room_mib} MiB is available; free up disk space or lower `spool.max_size`"
    );
    Ok(format!("can grow to {limit_mib} MiB, {room_mib} MiB available"))
}

/// Returns the total size of the files in a directory.
fn used_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

/// Checks that a port is free or in use by this node.
fn listen(address: SocketAddr, has_udp: bool, process: &str) -> Result<String> {
    let bound = TcpListener::bind(address).map(drop);
    let bound = if has_udp { bound.and_then(|()| UdpSocket::bind(address).map(drop)) } else { bound };
    match bound {
        Ok(()) => Ok("is free".to_owned()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let is_own = listens(process, address.port());
            ensure!(is_own, "another program is using this port; stop it or choose another port");
            Ok(format!("is in use by this node, process {process}"))
        }
        Err(error) => bail!("cannot listen on this address: {}", bind::explain(&error, address)),
    }
}

/// Checks that a Unix socket can be created or is in use by this node.
async fn listen_unix(path: &Path, process: String) -> Result<String> {
    match is_left_over(path).await {
        Ok(_) => {}
        Err(UnixSocketError::InUse { process: Some(id), .. }) if id.to_string() == process => {
            return Ok(format!("is in use by this node, process {process}"));
        }
        Err(fault) => return Err(fault.into()),
    }
    let dir = path.parent().unwrap_or(path);
    if dir != Path::new(RUNTIME) {
        access(dir, Access::WRITE_OK).with_context(|| {
            format!("this user cannot write to {}; choose a path in {RUNTIME}", dir.display())
        })?;
    }
    Ok("is free".to_owned())
}

/// Whether a process listens on a port. Matches the inodes of its file descriptors against the TCP tables in `/proc`.
fn listens(process: &str, port: u16) -> bool {
    let files = fs::read_dir(format!("/proc/{process}/fd")).into_iter().flatten().flatten();
    let targets = files.filter_map(|file| fs::read_link(file.path()).ok());
    let inodes: HashSet<String> = targets
        .filter_map(|target| Some(target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.to_owned()))
        .collect();
    let port = format!(":{port:04X}");
    ["tcp", "tcp6"].iter().any(|table| {
        let table = fs::read_to_string(format!("/proc/{process}/net/{table}")).unwrap_or_default();
        table.lines().any(|line| {
            let fields: Vec<_> = line.split_whitespace().collect();
            fields.get(1).is_some_and(|local| local.ends_with(&port))
                && fields.get(9).is_some_and(|inode| inodes.contains(*inode))
        })
    })
}

/// Checks the listener certificate, its key, and the client CAs.
async fn certificate(tls: &TlsServer) -> Result<String> {
    let identity = Identity::read(&tls.identity).await?;
    if let Some(client_ca) = &tls.client_ca {
        Authorities::read(client_ca).await?;
    }
    if let Some(fault) = identity.certificate().time_fault(Clock::system().now_seconds()) {
        bail!("{fault}; replace it");
    }
    Ok(format!("is valid for {}", identity.certificate().hosts()))
}

/// Connects to one endpoint of `server` in the same way as `node` would.
async fn upstream(server: Server<'_>, endpoint: Endpoint, node: &str) -> Result<String> {
    Ok(match server {
        // Logging in also checks the passcode file and the TLS files.
        Server::Stomp(upstream) => {
            let only = StompUpstream { endpoints: vec![endpoint], ..upstream.clone() };
            stomp::connect(&only, Some(node), &StompSettings::default()).await?;
            let certificate = if only.tls.is_some() { "certificate is valid, " } else { "" };
            format!("{certificate}login succeeded")
        }
        // Graphite cannot be tested any further without sending a metric.
        Server::Database(Database::Graphite(_)) => {
            dial_endpoint(&endpoint, CONNECT_TIMEOUT).await?;
            format!("accepts connections{GRAPHITE_REMARK}")
        }
        Server::Database(Database::Prometheus(upstream)) => {
            accepts_remote_write(prometheus::try_out(upstream).await?)
        }
        Server::Polled(PollTarget::Munin { .. }) => {
            format!("is the munin-node for {}", Conversation::open(&endpoint).await?.host)
        }
        Server::Polled(PollTarget::Prometheus(exporter)) => {
            exporters::try_out(exporter).await.with_context(|| exporter.url.path.clone())?
        }
    })
}

/// Describes the longest outage that Prometheus can backfill with this `out_of_order_time_window`. Without that
/// setting, it accepts samples up to one hour older than its newest sample.
fn accepts_remote_write(window: Option<Duration>) -> String {
    const WITHOUT_WINDOW: Duration = Duration::from_secs(3600);
    let Some(window) = window else { return "accepts remote write".to_owned() };
    let setting =
        if window.is_zero() { "no".to_owned() } else { format!("{} of", forwarder::Rounded(window)) };
    format!(
        "accepts remote write; with {setting} `out_of_order_time_window` it can backfill an outage of {}, and older \
         samples are set aside",
        forwarder::Rounded(window.max(WITHOUT_WINDOW))
    )
}
