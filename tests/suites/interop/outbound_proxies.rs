//! Links connect through the real tinyproxy, squid and dante, each with a login. Only the proxies can resolve the
//! remote host name.

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, TcpStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tests::certificates::CertificateAuthority;
use tests::clients::load::send_plaintext;
use tests::deployment::node::{NodeFixture, wait_for_empty_backlog};
use tests::deployment::{AgentEntry, Deployment, TopologyBuilder, forward_to_graphite};
use tests::mocks::graphite::MockGraphite;
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::TestPoints;
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::scratch::ScratchDir;
use tests::servers::broker::{self, BrokerServer, unique_queue};
use tests::servers::remote_write::{self, DatabaseServer};
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const REMOTE_HOST: &str = "far.invalid";
const PASSCODE: &str = "open-sesame";
/// `me:open-sesame` in base64.
const BASIC_CREDENTIALS: &str = "bWU6b3Blbi1zZXNhbWU=";
/// `openssl passwd -6 -salt packetboat open-sesame`
const PASSCODE_HASH: &str =
    "$6$packetboat$uDJ9CSpdz8Y.d5ZjDEX1nYK4Zh/GrM0P1eqD1D8oIxh/g.J79bS7zfsfNNnJyRVcAtSM1cmTsjylVNy2bnY7p/";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ProxyProgram {
    Tinyproxy,
    Squid,
    Dante,
}

const PROXY_PROGRAMS: [ProxyProgram; 3] = [ProxyProgram::Tinyproxy, ProxyProgram::Squid, ProxyProgram::Dante];

/// A proxy that lets the user `me` connect to some ports of this machine.
struct OutboundProxyServer {
    kind: ProxyProgram,
    process: ChildProcess,
    port: TestPort,
    passcode_file: PathBuf,
    scratch: ScratchDir,
}

impl OutboundProxyServer {
    fn start(kind: ProxyProgram, allowed: &[u16]) -> Self {
        let scratch = ScratchDir::new("proxy");
        let port = TestPort::reserve();

        scratch.write("hosts", &format!("127.0.0.1 {REMOTE_HOST}\n"));
        scratch.write("passwd", "me:x:4711:4711::/:/bin/false\nnobody:x:65534:65534::/:/bin/false\n");
        scratch.write("group", "me:x:4711:\nnogroup:x:65534:\n");
        scratch.write("shadow", &format!("me:{PASSCODE_HASH}:19000:0:99999:7:::\n"));
        scratch.write("users", &format!("me:{PASSCODE_HASH}\n"));
        scratch.write("proxy.conf", &proxy_config(kind, port.number(), allowed, scratch.path()));
        let passcode_file = scratch.write("proxy.passcode", &format!("{PASSCODE}\n"));

        Self {
            kind,
            process: spawn_proxy(kind, &port, scratch.path()),
            port,
            passcode_file,
            scratch,
        }
    }

    /// Stops the proxy gracefully, because only then does squid remove its shared memory. Signals the whole process
    /// group, because dante's child processes hold its tunnels.
    fn stop(&mut self) {
        let group = Pid::from_raw(self.process.pid().try_into().unwrap()).unwrap();
        kill_process_group(group, Signal::TERM).ok();
        self.process.wait_for_exit(WAIT_TIMEOUT);
    }

    fn start_again(&mut self) {
        self.process = spawn_proxy(self.kind, &self.port, self.scratch.path());
    }

    fn url(&self) -> String {
        format!(
            "{}://{}",
            if self.kind == ProxyProgram::Dante {
                "socks5"
            } else {
                "http"
            },
            self.port.address()
        )
    }

    /// The `proxy` key for a topology.
    fn topology_key(&self) -> String {
        format!(
            "proxy: {{ url: '{}', login: me, passcode_file: {} }}",
            self.url(),
            self.passcode_file.display()
        )
    }

    /// A tunnel to `port`, opened without the product.
    fn open_tunnel(&self, port: u16) -> TcpStream {
        let mut stream = TcpStream::connect(self.port.address()).unwrap();
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();

        let mut exchange = |request: &[u8], response_len| {
            stream.write_all(request).unwrap();
            let mut response = vec![0; response_len];
            stream.read_exact(&mut response).unwrap();
            response
        };

        if self.kind == ProxyProgram::Dante {
            exchange(b"\x05\x01\x02", 2);
            exchange(format!("\x01\x02me\x0b{PASSCODE}").as_bytes(), 2);
            assert_eq!(exchange(&[&[5, 1, 0, 1, 127, 0, 0, 1][..], &port.to_be_bytes()].concat(), 10)[1], 0);
        } else {
            let request = format!(
                "CONNECT {REMOTE_HOST}:{port} HTTP/1.1\r\nProxy-Authorization: Basic {BASIC_CREDENTIALS}\r\n\r\n"
            );
            let mut head = exchange(request.as_bytes(), 12);
            assert!(head.ends_with(b" 200"));
            while !head.ends_with(b"\r\n\r\n") {
                head.extend(exchange(b"", 1));
            }
        }
        stream
    }
}

impl Drop for OutboundProxyServer {
    fn drop(&mut self) {
        if self.process.exit_status().is_none() {
            self.stop();
        }
    }
}

fn proxy_config(kind: ProxyProgram, port: u16, allowed: &[u16], dir: &Path) -> String {
    let per_port = |line: fn(&u16) -> String| allowed.iter().map(line).collect::<String>();
    let dir = dir.display();
    match kind {
        ProxyProgram::Tinyproxy => format!(
            "Listen 127.0.0.1\nPort {port}\nTimeout 600\nBasicAuth me {PASSCODE}\n{}",
            per_port(|port| format!("ConnectPort {port}\n"))
        ),
        ProxyProgram::Squid => format!(
            "http_port 127.0.0.1:{port}\nvisible_hostname proxy\nhosts_file {dir}/hosts\ndns_nameservers 127.0.0.1
pid_filename none\naccess_log none\ncache_log /dev/null\npinger_enable off\nshutdown_lifetime 0 seconds
auth_param basic program /usr/lib/squid/basic_ncsa_auth {dir}/users\nacl users proxy_auth REQUIRED
{}http_access deny !SSL_ports\nhttp_access allow users\nhttp_access deny all\n",
            per_port(|port| format!("acl SSL_ports port {port}\n"))
        ),
        ProxyProgram::Dante => format!(
            "logoutput: stderr\ninternal: 127.0.0.1 port = {port}\nexternal: 127.0.0.1\nsocksmethod: username
client pass {{ from: 127.0.0.0/8 to: 127.0.0.0/8 }}\n{}",
            per_port(|port| format!("socks pass {{ from: 127.0.0.0/8 to: 127.0.0.0/8 port = {port} }}\n"))
        ),
    }
}

/// Starts a proxy. nss_wrapper gives it users and hosts of its own.
fn spawn_proxy(kind: ProxyProgram, port: &TestPort, dir: &Path) -> ChildProcess {
    let mut proxy = ChildProcess::command("setpriv");
    proxy.process_group(0);
    if geteuid().is_root() {
        proxy.args(["--reuid", "65534", "--regid", "65534", "--clear-groups"]);
    }

    proxy.args(["--pdeathsig", "KILL", "--", "env", "LD_PRELOAD=libnss_wrapper.so"]);
    for file in ["hosts", "passwd", "group", "shadow"] {
        proxy.env(format!("NSS_WRAPPER_{}", file.to_uppercase()), dir.join(file));
    }

    match kind {
        ProxyProgram::Tinyproxy => proxy.args(["tinyproxy", "-d", "-c"]),
        ProxyProgram::Squid => {
            proxy.args(["/usr/sbin/squid", "-N", "-d1", "-n", &format!("test{}", port.number()), "-f"])
        }
        ProxyProgram::Dante => proxy.args(["/usr/sbin/danted", "-f"]),
    };

    let process =
        ChildProcess::spawn(&format!("{kind:?}"), proxy.arg(dir.join("proxy.conf")), &dir.join("proxy.log"));
    poll_until(WAIT_TIMEOUT, "the proxy to listen", || TcpStream::connect(port.address()));
    process
}

/// Begins a topology with an agent on [`REMOTE_HOST`], as other hosts see it.
fn topology_with_remote_agent<'a>(
    deployment: &'a Deployment,
    name: &str,
    protocol: &str,
    port: u16,
    setting: &str,
) -> TopologyBuilder<'a> {
    let entry = AgentEntry::new(name).listen(protocol, format!("0.0.0.0:{port}"));
    let host = format!("host: {REMOTE_HOST}");
    deployment
        .topology()
        .custom_agent(&entry, &[&host, "open: true", setting])
}

fn wait_for_points(sink: &MockGraphite, points: &TestPoints) {
    poll_until(WAIT_TIMEOUT, "all metrics", || {
        ok_if(sink.ledger().distinct_count() == points.count(), sink.ledger().distinct_count())
    });
}

/// Waits until the link of `node` shows an error with `text`.
fn wait_for_link_error(node: &PacketboatProcess, text: &str) {
    poll_until(WAIT_TIMEOUT, text, || {
        let error = node.status()["links"][0]["last_error"].to_string();
        ok_if(error.contains(text), error)
    });
}

/// The line of `topology check --node edge` about its upstream.
fn check_upstream(file: &Path) -> String {
    let output = run_packetboat(&["topology", "check", file.to_str().unwrap(), "--node", "edge"]);
    let report = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    report
        .lines()
        .find(|line| line.contains(" upstream "))
        .unwrap_or(&report)
        .to_owned()
}

#[test]
fn a_link_with_tls_outlasts_a_wrong_passcode_and_a_restart_of_each_proxy() {
    for kind in PROXY_PROGRAMS {
        let deployment = Deployment::new("through", &["edge", "hub"]);
        let edge = deployment.node("edge");
        let sink = MockGraphite::standalone();
        let tls_port = TestPort::reserve();
        let mut proxy = OutboundProxyServer::start(kind, &[tls_port.number()]);

        let authority = CertificateAuthority::new(deployment.scratch().path(), "ca");
        let certificate = authority.issue("hub", &[&format!("DNS:{REMOTE_HOST}")], 30);
        let tls =
            format!("tls: {{ cert: {}, key: {} }}", certificate.cert.display(), certificate.key.display());
        let hub_entry = deployment.agent_entry("hub").listen("stomp+tls", tls_port.address());
        let hub_file = deployment
            .topology()
            .custom_agent(&hub_entry, &[&tls, &forward_to_graphite("graphite", sink.address())])
            .write_as("hub.yaml");
        let _hub = deployment.start_agent("hub", &hub_file);

        let link = format!(
            "forward: {{ to: hub, tls: {{ ca: {} }}, {} }}",
            authority.cert_path().display(),
            proxy.topology_key()
        );
        let file = topology_with_remote_agent(&deployment, "hub", "stomp+tls", tls_port.number(), &tls)
            .agent("edge", &[&link])
            .write_as("edge.yaml");

        proxy.scratch.write("proxy.passcode", "wrong-sesame\n");
        let agent = deployment.start_agent("edge", &file);
        let points = TestPoints::new("through", 100, 20_000);
        send_plaintext(edge.graphite_address(), &points, 0..10_000).unwrap();
        wait_for_link_error(
            &agent,
            &format!("write the proxy passcode for me to {}", proxy.passcode_file.display()),
        );

        proxy.scratch.write("proxy.passcode", PASSCODE);
        poll_until(WAIT_TIMEOUT, "the first half", || {
            ok_if(sink.ledger().distinct_count() == 10_000, sink.ledger().distinct_count())
        });
        let report = check_upstream(&file);
        assert!(
            report.starts_with("ok") && report.contains(&format!(" through {} ", proxy.url())),
            "{report}"
        );

        proxy.stop();
        wait_for_link_error(
            &agent,
            &format!("the connection to the proxy {} failed: cannot reach", proxy.url()),
        );
        send_plaintext(edge.graphite_address(), &points, 10_000..20_000).unwrap();
        proxy.start_again();
        wait_for_points(&sink, &points);

        let diagnostics = format!("{}{}", agent.log(), agent.status());
        assert!(!diagnostics.contains("sesame") && !diagnostics.contains(BASIC_CREDENTIALS), "{diagnostics}");
    }
}

#[test]
fn a_check_names_the_half_that_fails_and_the_response_of_each_proxy() {
    for (kind, without_login, wrong_login, forbidden, unreachable) in [
        (ProxyProgram::Tinyproxy, "returned 407", "returned 401", "returned 403", "returned 500"),
        (ProxyProgram::Squid, "returned 407", "returned 407", "returned 403", "returned 503"),
        (
            ProxyProgram::Dante,
            "requires a login",
            "rejected the login",
            "returned \"Connection not allowed",
            "returned \"Connection refused",
        ),
    ] {
        let deployment = Deployment::new("halves", &["edge"]);
        let allowed = TestPort::reserve();
        let other = TestPort::reserve();
        let proxy = OutboundProxyServer::start(kind, &[allowed.number()]);

        let check = |key: &str, port: &TestPort, half: &str, response: &str, remedy: &str| {
            let broker = format!("  mq: {{ urls: ['stomp://{REMOTE_HOST}:{}'] }}\n", port.number());
            let file = deployment
                .topology()
                .custom_brokers(&broker)
                .agent("edge", &[&format!("forward: {{ to: mq, {key} }}")])
                .write();

            let report = check_upstream(&file);
            let parts = [
                "FAULT",
                &format!("the connection {half} the proxy {}", proxy.url()),
                &format!("failed: the proxy {response}"),
                remedy,
            ];
            assert!(parts.iter().all(|part| report.contains(part)) && !report.contains("sesame"), "{report}");
        };

        check(
            &format!("proxy: '{}'", proxy.url()),
            &allowed,
            "to",
            without_login,
            "set login and passcode_file for the proxy",
        );
        let rule = if kind == ProxyProgram::Dante {
            "add a proxy rule"
        } else {
            "squid allows only 443"
        };
        check(&proxy.topology_key(), &other, "from", forbidden, rule);
        check(&proxy.topology_key(), &allowed, "from", unreachable, "on the proxy host");

        proxy.scratch.write("proxy.passcode", "wrong-sesame\n");
        check(&proxy.topology_key(), &allowed, "to", wrong_login, "proxy.passcode; no restart is needed");
    }
}

/// The path is: dmz, collected by edge, to RabbitMQ, to a consumer, to Prometheus. Each of the four hops has a proxy.
#[test]
fn collect_brokers_consumers_and_remote_write_go_through_proxies() {
    let deployment = Deployment::new("kinds", &["dmz", "edge", "c"]);
    let dmz = deployment.node("dmz");
    let database = DatabaseServer::start(remote_write::DatabaseProduct::Prometheus);
    let broker = BrokerServer::shared(broker::BrokerKind::RabbitMq);
    let ports = [dmz.stomp_address(), broker.address(), database.address()].map(|address| address.port());
    let [tinyproxy, squid, dante] = PROXY_PROGRAMS.map(|kind| OutboundProxyServer::start(kind, &ports));

    let queue = unique_queue("proxies");
    let dmz_file = deployment
        .topology()
        .queue(&queue)
        .agent("dmz", &["serve: true"])
        .write_as("dmz.yaml");
    let _dmz = deployment.start_agent("dmz", &dmz_file);

    let passcode_file = broker::write_passcode_file(deployment.scratch());
    let remote_broker =
        broker::topology_entry("mq", broker.address(), &passcode_file).replace("127.0.0.1", REMOTE_HOST);
    let collect = format!("collect: {{ from: dmz, {} }}", tinyproxy.topology_key());
    let forward = format!("forward: {{ to: mq, {} }}", squid.topology_key());
    let output =
        format!("to: {{ url: 'prometheus+http://{REMOTE_HOST}:{}', {} }}", ports[2], squid.topology_key());
    let file = topology_with_remote_agent(&deployment, "dmz", "stomp", ports[0], "serve: true")
        .queue(&queue)
        .custom_brokers(&remote_broker)
        .agent("edge", &[&collect, &forward])
        .consumer("c", "mq", &[&dante.topology_key(), &output])
        .write();
    let _edge = deployment.start_agent("edge", &file);
    let _consumer = deployment.start_consumer("c", &file);

    send_samples(dmz, 0..100);
    wait_for_series(&database, 100);
}

fn send_samples(agent: &NodeFixture, numbers: std::ops::Range<usize>) {
    let now = tests::points::now_seconds();
    let lines: String = numbers.map(|number| format!("series_{number} 1 {now}\n")).collect();
    TcpStream::connect(agent.graphite_address())
        .unwrap()
        .write_all(lines.as_bytes())
        .unwrap();
}

fn wait_for_series(database: &DatabaseServer, series: usize) {
    poll_until(WAIT_TIMEOUT, "all series", || {
        let count = database
            .samples()
            .keys()
            .filter(|name| name.starts_with("series_"))
            .count();
        ok_if(count == series, count)
    });
}

/// The tunnel closes while the link is idle, so the link already holds a batch when the proxy rejects it.
#[test]
fn a_rejection_by_the_proxy_is_not_blamed_on_a_batch() {
    let deployment = Deployment::new("refusal", &["edge"]);
    let edge = deployment.node("edge");
    let database = DatabaseServer::start(remote_write::DatabaseProduct::Prometheus);
    let port = database.address().port();
    let mut proxy = OutboundProxyServer::start(ProxyProgram::Tinyproxy, &[port]);

    let link = format!(
        "forward: {{ name: db, to: 'prometheus+http://{REMOTE_HOST}:{port}', {} }}",
        proxy.topology_key()
    );
    let agent = deployment.start_sole_agent("edge", &[&link]);

    send_samples(edge, 0..10);
    wait_for_series(&database, 10);
    wait_for_empty_backlog(&agent, "db");

    proxy.scratch.write("proxy.passcode", "wrong-sesame");
    proxy.process.kill();
    proxy.start_again();
    send_samples(edge, 10..20);
    wait_for_link_error(&agent, "the proxy returned 401");

    let link = agent.link_status("db");
    assert_eq!(
        (link["aside"]["lines"].as_u64(), link["resting_batches"].as_u64()),
        (Some(0), Some(0)),
        "{link}"
    );

    proxy.scratch.write("proxy.passcode", PASSCODE);
    wait_for_series(&database, 20);
}

#[test]
fn the_environment_names_no_proxy() {
    let deployment = Deployment::new("environment", &["edge", "hub"]);
    let edge = deployment.node("edge");
    let sink = MockGraphite::standalone();
    let unused = TestPort::reserve();
    let database = DatabaseServer::start(remote_write::DatabaseProduct::Prometheus);

    let links =
        format!("forward: [{{ to: hub }}, {{ name: db, to: 'prometheus+http://{}' }}]", database.address());
    let file = deployment
        .topology()
        .agent("hub", &[&forward_to_graphite("graphite", sink.address())])
        .agent("edge", &[&links])
        .write();
    let listener = unused.listen();

    let names = ["HTTPS_PROXY", "HTTP_PROXY", "ALL_PROXY", "https_proxy", "http_proxy", "all_proxy"];
    let variables = names.map(|name| format!("{name}=http://{}", unused.address()));
    let wrapper: Vec<_> = ["env", "NO_PROXY=", "no_proxy="]
        .into_iter()
        .chain(variables.iter().map(String::as_str))
        .collect();

    let _hub = deployment.start_agent("hub", &file);
    let mut agent = deployment.spawn_agent("edge", &file, &wrapper);
    agent.wait_until_ready();

    send_samples(edge, 0..10);
    wait_for_series(&database, 10);
    poll_until(WAIT_TIMEOUT, "the metrics at the hub", || {
        ok_if(sink.ledger().line_count() >= 10, sink.ledger().line_count())
    });

    listener.set_nonblocking(true).unwrap();
    assert_eq!(listener.accept().unwrap_err().kind(), ErrorKind::WouldBlock);
}

/// Shows why the topology does not allow a proxy in front of Graphite. The receiver reads nothing, and a second
/// connection to it stays open throughout. Without a proxy, the sender would get either no response or a reset.
#[test]
fn each_proxy_responds_to_a_half_close_with_a_fin_despite_unread_lines() {
    for kind in PROXY_PROGRAMS {
        let port = TestPort::reserve();
        let receiver = port.listen();
        let proxy = OutboundProxyServer::start(kind, &[port.number()]);
        let _witness = (proxy.open_tunnel(port.number()), receiver.accept().unwrap());
        let mut sender = proxy.open_tunnel(port.number());
        let (unread, _) = receiver.accept().unwrap();

        sender.write_all(b"a.b 1 1\n").unwrap();
        unread.peek(&mut [0]).unwrap();
        sender.shutdown(Shutdown::Write).unwrap();

        // dante waits for the receiver, and then passes its reset on as a FIN.
        if kind == ProxyProgram::Dante {
            drop(unread);
        }
        assert_eq!(sender.read(&mut [0]).map_err(|error| error.kind()), Ok(0), "{kind:?}");
    }
}
