//! Common programs send metrics to an agent, configured as in `docs/reference/inputs.md`. The values and timestamps are read
//! back from whisper.

use std::io::{Read as _, Write as _};
use std::net::{TcpStream, UdpSocket};
use std::os::unix::net::{UnixDatagram, UnixStream};
use std::time::Duration;

use tests::clients::senders::{self, IcingaServer, config_from_manual};
use tests::deployment::{Deployment, forward_to_graphite};
use tests::packetboat::PacketboatProcess;
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::process::ChildProcess;
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// An agent in front of a Graphite. Fields are dropped in order.
struct AgentWithCarbon {
    edge: PacketboatProcess,
    carbon: CarbonCache,
    deployment: Deployment,
    started_at: i64,
}

impl AgentWithCarbon {
    fn start(name: &str) -> Self {
        let deployment = Deployment::new(name, &["edge"]);
        let carbon = CarbonCache::start();

        let forward = forward_to_graphite("graphite", carbon.address());
        let topology = deployment.topology().agent("edge", &[&forward]).write();

        let edge = deployment.start_agent("edge", &topology);
        Self { edge, carbon, deployment, started_at: now_seconds() }
    }

    /// Calls `send` until whisper has `value` under this name, with a timestamp no earlier than the start of the test.
    fn wait_for_value(&self, name: &str, value: f64, mut send: impl FnMut()) {
        poll_until(WAIT_TIMEOUT, name, || {
            send();
            let sample = self.carbon.whisper().first_point(name);
            let is_right = sample.is_some_and(|(time, actual)| {
                actual == value && (self.started_at..=now_seconds()).contains(&time)
            });
            ok_if(is_right, format!("{sample:?}"))
        });
    }

    /// Checks that the agent has not rejected any line or closed any session.
    fn assert_no_client_problems(&self) {
        let problems = self.edge.status()["problems"].to_string();
        assert!(!problems.contains("client"), "{problems}");
    }
}

#[test]
fn senders_of_lines() {
    let fixture = AgentWithCarbon::start("senders-of-lines");
    let scratch = fixture.deployment.scratch();
    let recipe = |heading| config_from_manual(heading, fixture.deployment.node("edge"));
    let [relay, statsd, management] = std::array::from_fn(|_| TestPort::reserve());
    let _collectd = senders::start_collectd(&recipe("collectd"), scratch);
    let _relay = senders::start_carbon_relay(&recipe("carbon-relay"), &relay, scratch);
    let _statsd = senders::start_statsd(&recipe("statsd"), &statsd, &management, scratch);
    let _icinga = IcingaServer::start(&recipe("Icinga 2"), "load=42", scratch);

    let line = format!("relayed 42 {}\n", now_seconds());
    let mut to_relay = poll_until(WAIT_TIMEOUT, "carbon-relay", || TcpStream::connect(relay.address()));
    to_relay.write_all(line.as_bytes()).unwrap();
    fixture.wait_for_value("relayed", 42.0, || ());

    let socket = scratch.path().join("collectd.sock");
    let mut to_collectd = poll_until(WAIT_TIMEOUT, "collectd", || UnixStream::connect(&socket));
    let time = now_seconds();
    // `U` stands for a sensor without a value.
    let values = format!("PUTVAL web1/shop/gauge-broken {time}:U\nPUTVAL web1/shop/gauge-orders {time}:42\n");
    to_collectd.write_all(values.as_bytes()).unwrap();
    fixture.wait_for_value("collectd.web1.shop.gauge-orders", 42.0, || {
        to_collectd.write_all(b"FLUSH\n").unwrap();
        // Unread responses would block collectd.
        assert_ne!(to_collectd.read(&mut [0; 1024]).unwrap(), 0);
    });

    let to_statsd = UdpSocket::bind("127.0.0.1:0").unwrap();
    fixture.wait_for_value("stats.gauges.web.users", 42.0, || {
        // Nobody listens before statsd is up.
        to_statsd.send_to(b"web.users:42|g", statsd.address()).ok();
    });
    fixture.wait_for_value("icinga2.web1.host.probe.perfdata.load.value", 42.0, || ());

    let nan = "packetboat_rejected_metrics_total{input=\"graphite\",reason=\"nan\"}";
    assert_eq!(fixture.edge.metrics().get(nan), Some(1.0));
    fixture.assert_no_client_problems();
}

#[test]
fn senders_of_stomp() {
    let fixture = AgentWithCarbon::start("senders-of-stomp");
    let scratch = fixture.deployment.scratch();
    let recipe = |heading| config_from_manual(heading, fixture.deployment.node("edge"));
    let _syslog_ng = senders::start_syslog_ng(&recipe("syslog-ng"), scratch);

    let mut ruby = ChildProcess::command("ruby");
    ruby.arg(scratch.write("send-orders", &recipe("Ruby scripts")));
    let mut ruby = ChildProcess::spawn("ruby", &mut ruby, &scratch.path().join("ruby.log"));
    assert!(ruby.wait_for_exit(WAIT_TIMEOUT).success());
    fixture.wait_for_value("shop.orders", 42.0, || ());

    let log = UnixDatagram::unbound().unwrap();
    poll_until(WAIT_TIMEOUT, "syslog-ng", || log.connect(scratch.path().join("log.sock")));
    // The second line has no colon, so it would break a frame if it were a header.
    log.send(format!("<13>metric: backup.files 7 {}\nbackup.seconds 42", now_seconds()).as_bytes())
        .unwrap();
    fixture.wait_for_value("backup.files", 7.0, || ());
    fixture.wait_for_value("backup.seconds", 42.0, || ());

    send_like_telegraf(&fixture, &recipe("Telegraf"));
    fixture.assert_no_client_problems();
}

/// Sends what Telegraf's `outputs.stomp` sends, byte for byte. The first metric has no number, so its body is empty.
fn send_like_telegraf(fixture: &AgentWithCarbon, recipe: &str) {
    let value = |key: &str| {
        recipe
            .split_once(&format!("{key} = \""))
            .unwrap()
            .1
            .split('"')
            .next()
            .unwrap()
    };
    assert_eq!(value("data_format"), "graphite");

    let mut connection = TcpStream::connect(value("host")).unwrap();
    connection.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut exchange = |request: &str, expected: &str| {
        connection.write_all(request.as_bytes()).unwrap();

        let mut response = Vec::new();
        while !response.ends_with(b"\0") {
            let mut byte = [0];
            connection.read_exact(&mut byte).unwrap();
            response.extend(byte);
        }

        let response = String::from_utf8(response).unwrap();
        assert!(response.trim_start().starts_with(expected), "{response}");
    };
    exchange("CONNECT\nhost:127.0.0.1\nheart-beat:0,0\naccept-version:1.0,1.1,1.2\n\n\0", "CONNECTED\n");

    let time = now_seconds();
    let metrics =
        [String::new(), format!("web1.cpu0.cpu.usage_idle 42 {time}\nweb1.cpu0.cpu.usage_user 7.5 {time}\n")];
    let frames = metrics.map(|body| {
        let length = body.len();
        let queue = value("queueName");
        format!("SEND\ncontent-length:{length}\ndestination:{queue}\ncontent-type:text/plain\n\n{body}\0")
    });
    exchange(&(frames.concat() + "DISCONNECT\nreceipt:1\n\n\0"), "RECEIPT\nreceipt-id:1\n");

    fixture.wait_for_value("web1.cpu0.cpu.usage_idle", 42.0, || ());
    fixture.wait_for_value("web1.cpu0.cpu.usage_user", 7.5, || ());
}
