//! `packetboat topology check --node`: checks whether a node can run on this host. It tries everything that the node
//! will do: read its files, listen on its ports, write its spool, and log in at its upstreams.

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ::topology::flows::{Dial, Server};
use ::topology::model::{
    Database, Endpoint, Listen, ListenKey, Mesh, PasscodeHash, PollTarget, SPOOL_BYTES_DEFAULT,
    StompUpstream, TlsServer, Transport, User,
};
use anyhow::{Context, Result, anyhow, bail, ensure};
use forwarder::Clock;
use forwarder::dial::{CONNECT_TIMEOUT, dial_endpoint};
use forwarder::sink::prometheus;
use forwarder::stomp::{self, Login, StompSettings};
use forwarder::tls::{Authorities, Identity, TlsFiles};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use rustix::fs::{Access, access};
use rustix::process::geteuid;
use tokio::runtime::Builder;

use crate::cli::Failure;
use crate::cli::one_line::OneLine;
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
pub(super) fn check(node: &Node<'_>) -> Result<(), Failure> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let mut checks = runtime.block_on(node.check());
    // A name lookup may still run on another thread. The command does not wait for it.
    runtime.shutdown_background();
    checks.sort_by_key(|check| check.found.is_err());
    let mut out = io::stdout().lock();
    for check in &checks {
        let (verdict, text) = match &check.found {
            Ok(text) => ("ok", OneLine(text).to_string()),
            Err(error) => ("FAULT", OneLine(format_args!("{error:#}")).to_string()),
        };
        writeln!(out, "{verdict:5}  {:11}  {}: {text}", check.kind, OneLine(&check.subject))?;
    }
    if geteuid().is_root() {
        writeln!(out, "root may read every file; to check what the node may read, use sudo -u packetboat")?;
    }
    match checks.iter().filter(|check| check.found.is_err()).count() {
        0 => Ok(()),
        faults => Err(anyhow!("{faults} of {} checks failed", checks.len()).into()),
    }
}

/// The result of one check.
#[derive(Debug)]
struct Check {
    /// The kind of thing that was checked.
    kind: &'static str,
    /// The thing itself, such as a path or an address.
    subject: String,
    /// A remark, or the fault and its remedy.
    found: Result<String>,
}

impl Check {
    fn new(kind: &'static str, subject: impl ToString, found: Result<String>) -> Check {
        Check { kind, subject: subject.to_string(), found }
    }
}

/// Everything of an agent or a consumer that depends on its host.
pub(super) struct Node<'m> {
    name: &'m str,
    listen: Listen,
    tls: Option<&'m TlsServer>,
    users: &'m [User],
    dials: Vec<Dial<'m>>,
    dir: PathBuf,
    max_size_bytes: Option<u64>,
}

impl<'m> Node<'m> {
    /// The agent or consumer of that name.
    pub(super) fn find(mesh: &'m Mesh, name: &str) -> Result<Node<'m>, ::topology::NoSuchNode> {
        if let Ok(consumer) = mesh.consumer(name) {
            return Ok(Node {
                name: &consumer.name,
                listen: consumer.listen.clone(),
                tls: consumer.tls.as_ref(),
                users: &[],
                dials: consumer.dials(),
                dir: Path::new(STATE).join(name),
                max_size_bytes: Some(DEAD_LETTERS_BYTES_MAX),
            });
        }
        let agent = mesh.agent(name)?;
        Ok(Node {
            name: &agent.name,
            listen: agent.listen.clone(),
            tls: agent.tls.as_ref(),
            users: &agent.users,
            dials: agent.dials(),
            dir: agent.spool.dir.clone(),
            max_size_bytes: agent.spool.max_size_bytes,
        })
    }

    /// Makes all checks. Several upstreams are dialled at the same time.
    async fn check(&self) -> Vec<Check> {
        // The process that runs the node, or ran it last.
        let process = fs::read_to_string(self.dir.join("spool.lock")).unwrap_or_default();
        let mut checks = vec![Check::new("spool", self.dir.display(), self.spool())];
        for (&key, &address) in &self.listen.ports {
            checks.push(Check::new(
                "listener",
                format!("{key} {address}"),
                listen(key, address, process.trim()),
            ));
        }
        let mut waiting: Vec<BoxFuture<'_, Check>> = Vec::new();
        if let Some(path) = &self.listen.unix {
            let process = process.trim();
            waiting.push(Box::pin(async move {
                Check::new("listener", format!("unix {}", path.display()), listen_unix(path, process).await)
            }));
        }
        if let Some(tls) = self.tls {
            waiting.push(Box::pin(async {
                Check::new("certificate", tls.identity.cert.display(), certificate(tls).await)
            }));
        }
        for user in self.users {
            let Some(PasscodeHash::File(path)) = &user.passcode else { continue };
            waiting.push(Box::pin(async move {
                let found =
                    check_hash_file(path).await.map(|()| format!("is the passcode hash of `{}`", user.login));
                Check::new("user", path.display(), found.map_err(Into::into))
            }));
        }
        for dial in &self.dials {
            for endpoint in dial.server.endpoints() {
                waiting.push(Box::pin(async move {
                    let found = match dial.server {
                        Server::Stomp(upstream) => log_in(upstream, endpoint, self.name).await,
                        Server::Polled(PollTarget::Munin { .. }) => {
                            let greeted = Conversation::open(endpoint).await;
                            greeted
                                .map(|node| format!("it is the munin-node of {}", node.host))
                                .map_err(Into::into)
                        }
                        Server::Database(Database::Prometheus(upstream)) => {
                            let answered = prometheus::try_out(upstream).await;
                            answered.map(accepts_remote_write).map_err(Into::into)
                        }
                        Server::Database(Database::Graphite(_)) => accepts(endpoint).await,
                        Server::Polled(PollTarget::Prometheus(exporter)) => {
                            let tried = exporters::try_out(exporter).await;
                            tried.with_context(|| exporter.url.path.clone())
                        }
                    };
                    let way =
                        dial.server.proxy().map(|proxy| format!(" through {proxy}")).unwrap_or_default();
                    Check::new("upstream", format!("{endpoint}{way} ({})", dial.purpose), found)
                }));
            }
        }
        let numbered =
            waiting.into_iter().enumerate().map(|(place, check)| async move { (place, check.await) });
        let done: BTreeMap<usize, Check> = stream::iter(numbered).buffer_unordered(AT_ONCE).collect().await;
        checks.extend(done.into_values());
        checks
    }

    /// Checks that the spool can be written, and that its disk has room for its limit.
    fn spool(&self) -> Result<String> {
        let existing = self.dir.ancestors().find(|dir| dir.exists()).unwrap_or(Path::new("/"));
        ensure!(
            existing.is_dir(),
            "{} is not a directory; move it away, or choose another `spool.dir`",
            existing.display()
        );
        // systemd makes this directory when it starts the unit.
        let is_made = existing != self.dir && self.dir.starts_with(STATE);
        if !is_made && let Err(error) = access(existing, Access::WRITE_OK) {
            let (dir, existing) = (self.dir.display(), existing.display());
            bail!(
                "this user cannot write into {existing}: {error}; run: install -d -m 0750 -o packetboat -g packetboat {dir}"
            );
        }
        let free =
            disk_free_bytes(existing).with_context(|| format!("cannot measure {}", existing.display()))?;
        let room = free + used_bytes(&self.dir);
        let limit = self.max_size_bytes.unwrap_or_else(|| SPOOL_BYTES_DEFAULT.min(room / 2));
        let (limit_mib, room_mib) = (limit >> 20, room >> 20);
        ensure!(
            limit <= room,
            "it may grow to {limit_mib} MiB, and its disk has room for {room_mib} MiB; make room, or lower `spool.max_size`"
        );
        Ok(format!("may grow to {limit_mib} MiB, room for {room_mib} MiB"))
    }
}

/// The bytes of the files in a directory.
fn used_bytes(dir: &Path) -> u64 {
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|file| file.len()).sum()
}

/// Checks that a port is free, or that the running node has it.
fn listen(key: ListenKey, address: SocketAddr, process: &str) -> Result<String> {
    let bound = TcpListener::bind(address).map(drop);
    let bound = if key.transport() == Transport::TcpAndUdp {
        bound.and_then(|()| UdpSocket::bind(address).map(drop))
    } else {
        bound
    };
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
async fn listen_unix(path: &Path, process: &str) -> Result<String> {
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

/// Checks that a Graphite accepts connections. Nothing more can be asked without sending a metric.
async fn accepts(endpoint: &Endpoint) -> Result<String> {
    dial_endpoint(endpoint, CONNECT_TIMEOUT).await?;
    Ok(format!("it accepts connections{GRAPHITE_REMARK}"))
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

/// Logs in at one endpoint, as the node will do. This also checks the passcode file and the files for TLS.
async fn log_in(upstream: &StompUpstream, endpoint: &Endpoint, node: &str) -> Result<String> {
    Login::read(upstream, Some(node)).await?;
    if let Some(tls) = &upstream.tls {
        TlsFiles::read(tls).await?;
    }
    let only = StompUpstream { endpoints: vec![endpoint.clone()], ..upstream.clone() };
    stomp::connect(&only, Some(node), &StompSettings::default()).await?;
    Ok(if upstream.tls.is_some() {
        "its certificate is right, and it accepts the login"
    } else {
        "it accepts the login"
    }
    .to_owned())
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
