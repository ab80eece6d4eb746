//! `packetboat topology check --node`: checks whether a node can run on this host. It tries everything that the node
//! will do: read its files, listen on its ports, write its spool, and log in at its upstreams.

use std::collections::HashSet;
use std::fs;
use std::future::ready;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::Path;
use std::time::Duration;

use ::topology::flows::{Dial, Server};
use ::topology::model::{
    Database, Endpoint, Entry, Node, PasscodeHash, PollTarget, SPOOL_BYTES_DEFAULT, StompUpstream, TlsServer,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use forwarder::Clock;
use forwarder::dial::{CONNECT_TIMEOUT, dial_endpoint};
use forwarder::sink::prometheus;
use forwarder::stomp::{self, StompSettings};
use forwarder::tls::{Authorities, Identity};
use futures_util::future::{LocalBoxFuture, join_all};
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use tokio::sync::Semaphore;

use crate::cli::Failure;
use crate::cli::one_line::OneLine;
use crate::cli::reach::block_on;
use crate::clients::bind;
use crate::ingest::graphite::{UnixSocketError, is_left_over};
use crate::ingest::poll::munin::Conversation;
use crate::ingest::poll::prometheus as exporters;
use crate::links::consume::DEAD_LETTERS_BYTES_MAX;
use crate::spool::disk_free_bytes;
use crate::users::check_hash_file;

/// systemd makes the directories below this one.
const STATE: &str = "/var/lib/packetboat";
/// systemd makes this one, too.
const RUNTIME: &str = "/run/packetboat";
/// The most checks at a time. Each takes a file, and an agent may poll thousands of programs.
const AT_ONCE: usize = 32;
/// Graphite's protocol does not tell which program answers.
const GRAPHITE_REMARK: &str = "; whether it keeps every metric depends on the program and its settings, see \
     \"Graphite's receipt\" in /usr/share/doc/packetboat/docs/databases.md";

/// Prints what the node finds on this host. Faults come last, where the eye is.
pub(super) fn check(node: Node<'_>) -> Result<(), Failure> {
    let turns = Semaphore::new(AT_ONCE);
    let checks = checks(node).into_iter().map(async |Check { kind, subject, found }| {
        let _turn = turns.acquire().await;
        (kind, subject, found.await)
    });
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
        writeln!(out, "root may read every file; to check what the node may read, use sudo -u packetboat")?;
    }
    match checks.iter().filter(|(.., found)| found.is_err()).count() {
        0 => Ok(()),
        faults => Err(anyhow!("{faults} of {} checks failed", checks.len()).into()),
    }
}

/// One check.
struct Check<'m> {
    /// The kind of thing that is checked.
    kind: &'static str,
    /// The thing itself, such as a path or an address.
    subject: String,
    /// A remark, or the fault and its remedy.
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

/// Lists a check for everything of `node` that depends on its host.
fn checks(node: Node<'_>) -> Vec<Check<'_>> {
    let (dir, max_size_bytes, users) = match node.entry {
        Entry::Agent(agent) => (agent.spool.dir.clone(), agent.spool.max_size_bytes, &*agent.users),
        Entry::Consumer(_) => (Path::new(STATE).join(node.name), Some(DEAD_LETTERS_BYTES_MAX), &[][..]),
    };
    // The process that runs the node, or ran it last.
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
            Ok(format!("is the passcode hash of `{}`", user.login))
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

/// Checks that the spool can be written, and that its disk has room for its limit.
fn spool(dir: &Path, max_size_bytes: Option<u64>) -> Result<String> {
    let existing = dir.ancestors().find(|above| above.exists()).unwrap_or(Path::new("/"));
    ensure!(
        existing.is_dir(),
        "{} is not a directory; move it away, or choose another `spool.dir`",
        existing.display()
    );
    // systemd makes this directory when it starts the unit.
    let is_made = existing != dir && dir.starts_with(STATE);
    if !is_made && let Err(error) = access(existing, Access::WRITE_OK) {
        let (dir, existing) = (dir.display(), existing.display());
        bail!(
            "this user cannot write into {existing}: {error}; run: install -d -m 0750 -o packetboat -g packetboat {dir}"
        );
    }
    let free = disk_free_bytes(existing).with_context(|| format!("cannot measure {}", existing.display()))?;
    let room = free + used_bytes(dir);
    let limit = max_size_bytes.unwrap_or_else(|| SPOOL_BYTES_DEFAULT.min(room / 2));
    let (limit_mib, room_mib) = (limit >> 20, room >> 20);
    ensure!(
        limit <= room,
        "it may grow to {limit_mib} MiB, and its disk has room for {room_mib} MiB; make room, or lower `spool.max_size`"
    );
    Ok(format!("may grow to {limit_mib} MiB, room for {room_mib} MiB"))
}

/// The bytes of the files in a directory.
fn used_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

/// Checks that a port is free, or that the running node has it.
fn listen(address: SocketAddr, has_udp: bool, process: &str) -> Result<String> {
    let bound = TcpListener::bind(address).map(drop);
    let bound = if has_udp { bound.and_then(|()| UdpSocket::bind(address).map(drop)) } else { bound };
    match bound {
        Ok(()) => Ok("is free".to_owned()),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            let is_own = listens(process, address.port());
            ensure!(is_own, "another program has this port; stop it, or choose another port");
            Ok(format!("is in use by this node, process {process}"))
        }
        Err(error) => bail!("cannot listen there: {}", bind::explain(&error, address)),
    }
}

/// Checks that a Unix socket can be opened, or that the running node has it.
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
            format!("this user cannot write into {}; choose a path in {RUNTIME}", dir.display())
        })?;
    }
    Ok("is free".to_owned())
}

/// Whether a process listens on a port. Linux lists sockets by inode, and the files of a process name the inodes.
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

/// Checks the certificate of the listeners, its key, and the CAs of their clients.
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

/// Tries one endpoint of `server`, as `node` will do.
async fn upstream(server: Server<'_>, endpoint: Endpoint, node: &str) -> Result<String> {
    Ok(match server {
        // The login also checks the passcode file and the files for TLS.
        Server::Stomp(upstream) => {
            let only = StompUpstream { endpoints: vec![endpoint], ..upstream.clone() };
            stomp::connect(&only, Some(node), &StompSettings::default()).await?;
            let certificate = if only.tls.is_some() { "its certificate is right, and " } else { "" };
            format!("{certificate}it accepts the login")
        }
        // Nothing more can be asked of a Graphite without sending a metric.
        Server::Database(Database::Graphite(_)) => {
            dial_endpoint(&endpoint, CONNECT_TIMEOUT).await?;
            format!("it accepts connections{GRAPHITE_REMARK}")
        }
        Server::Database(Database::Prometheus(upstream)) => {
            accepts_remote_write(prometheus::try_out(upstream).await?)
        }
        Server::Polled(PollTarget::Munin { .. }) => {
            format!("it is the munin-node of {}", Conversation::open(&endpoint).await?.host)
        }
        Server::Polled(PollTarget::Prometheus(exporter)) => {
            exporters::try_out(exporter).await.with_context(|| exporter.url.path.clone())?
        }
    })
}

/// Tells how long an outage a Prometheus with this `out_of_order_time_window` allows. Without one, it takes the hour before its
/// newest sample.
fn accepts_remote_write(window: Option<Duration>) -> String {
    const WITHOUT_WINDOW: Duration = Duration::from_secs(3600);
    let Some(window) = window else { return "it accepts remote write".to_owned() };
    let setting =
        if window.is_zero() { "no".to_owned() } else { format!("{} of", forwarder::Rounded(window)) };
    format!(
        "it accepts remote write; with {setting} `out_of_order_time_window` it takes the backlog of an outage of {}, and \
         older samples are set aside",
        forwarder::Rounded(window.max(WITHOUT_WINDOW))
    )
}
