//! Ingests pickles from the real carbon-relay, and from Python in each pickle protocol version. The values are read
//! back from whisper.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::Duration;

use tests::clients::senders;
use tests::deployment::{Deployment, forward_to_graphite};
use tests::packetboat::{PacketboatProcess, run_packetboat};
use tests::points::now_seconds;
use tests::ports::TestPort;
use tests::servers::carbon::CarbonCache;
use tests::wait::{ok_if, poll_until};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Sends the messages in its second argument, half-closes the stream, and prints how the agent responded.
const SENDER_SCRIPT: &str = "
import decimal, pickle, socket, struct, sys
def message(metrics, protocol=2):
    data = pickle.dumps(metrics, protocol)
    return struct.pack('!L', len(data)) + data
with socket.create_connection(('127.0.0.1', int(sys.argv[1]))) as agent:
    try:
        agent.sendall(b''.join(eval(sys.argv[2])))
        agent.shutdown(socket.SHUT_WR)
        print('receipt' if agent.recv(1) == b'' else 'answer')
    except OSError:
        print('reset')
";

/// An agent in front of a Graphite. Fields are dropped in order.
struct PickleAgent {
    edge: PacketboatProcess,
    pickle: TestPort,
    carbon: CarbonCache,
    deployment: Deployment,
}

impl PickleAgent {
    fn start(name: &str) -> Self {
        let deployment = Deployment::new(name, &["edge"]);
        let carbon = CarbonCache::start();
        let pickle = TestPort::reserve();

        let entry = deployment.agent_entry("edge").listen("pickle", pickle.address());
        let forward = forward_to_graphite("graphite", carbon.address());
        let topology = deployment.topology().custom_agent(&entry, &[&forward]).write();

        Self {
            edge: deployment.start_agent("edge", &topology),
            pickle,
            carbon,
            deployment,
        }
    }

    fn wait_for_value(&self, name: &str, time: i64, value: f64) {
        poll_until(WAIT_TIMEOUT, name, || {
            let actual = self.carbon.whisper().value(name, time);
            ok_if(actual == Some(value), format!("{actual:?}"))
        });
    }

    fn wait_for_log(&self, text: &str) {
        poll_until(WAIT_TIMEOUT, text, || ok_if(self.edge.log().contains(text), self.edge.log()));
    }
}

/// Sends `messages`, a Python expression.
fn send_pickles(to: SocketAddr, messages: &str) -> String {
    let output = Command::new("/usr/bin/python3")
        .args(["-c", SENDER_SCRIPT, &to.port().to_string(), messages])
        .output();
    let output = output.unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).unwrap().trim().to_owned()
}

#[test]
fn carbon_relay_sends_with_its_default_protocol() {
    let fixture = PickleAgent::start("pickle-relay");
    let port = TestPort::reserve();
    let now = now_seconds();
    let settings =
        format!("RELAY_METHOD = consistent-hashing\nDESTINATIONS = {}\n", fixture.pickle.address());
    let _relay = senders::start_carbon_relay(&settings, &port, fixture.deployment.scratch());

    // The relay drops what exceeds its queue of 1,000.
    let lines: String = (0..900)
        .map(|number| format!("relayed.{} {number}.5 {}\n", number % 10, now - number / 10))
        .collect();
    poll_until(WAIT_TIMEOUT, "carbon-relay", || TcpStream::connect(port.address()))
        .write_all(lines.as_bytes())
        .unwrap();

    for number in (0..900).step_by(37) {
        fixture.wait_for_value(&format!("relayed.{}", number % 10), now - number / 10, number as f64 + 0.5);
    }
    poll_until(WAIT_TIMEOUT, "all metrics", || {
        let accepted = fixture
            .edge
            .metrics()
            .get("packetboat_accepted_metrics_total{input=\"pickle\"}");
        ok_if(accepted >= Some(900.0), format!("{accepted:?}"))
    });
}

#[test]
fn each_protocol_of_python_is_read() {
    let fixture = PickleAgent::start("pickle-python");
    let now = now_seconds();
    let values = [
        ("7", 7.0),
        ("300", 300.0),
        ("-70000", -70_000.0),
        ("-2**70", -(2f64.powi(70))),
        ("10**40", 1e40),
        ("0.1", 0.1),
        ("1e300", 1e300),
        ("-2.5e-9", -2.5e-9),
        ("'1.25'", 1.25),
        ("True", 1.0),
    ];
    let list = values.map(|(python, _)| python).join(", ");

    // The first message contains the same object twice. The second contains lists and a fractional timestamp.
    let messages = format!(
        "[message(metrics, p) for p in range(6) for metrics in (\
         [(f'p{{p}}.v{{n}}', ({now}, value)) for n, value in enumerate([{list}])] * 2, [[f'p{{p}}.é€', [{now}.25, 1]]])]"
    );
    assert_eq!(send_pickles(fixture.pickle.address(), &messages), "receipt");

    for protocol in 0..6 {
        for (number, (_, value)) in values.iter().enumerate() {
            fixture.wait_for_value(&format!("p{protocol}.v{number}"), now, *value);
        }
        fixture.wait_for_value(&format!("p{protocol}.é€"), now, 1.0);
    }
}

#[test]
fn a_bad_metric_or_pickle_is_a_dead_letter_and_a_bad_stream_ends_the_connection() {
    let fixture = PickleAgent::start("pickle-bad");
    let now = now_seconds();
    let port = fixture.pickle.address();
    let valid_metric = |name: &str| format!("('{name}', ({now}, 1))");

    let invalid_metrics = format!("('a b', ({now}, 1)), ('', ({now}, 1)), ('none', ({now}, None))");
    assert_eq!(
        send_pickles(port, &format!("[message([{invalid_metrics}, {}])]", valid_metric("beside"))),
        "receipt"
    );
    fixture.wait_for_value("beside", now, 1.0);
    assert_eq!(fixture.edge.metrics().sum("packetboat_rejected_metrics_total"), Some(3.0));

    let object = format!("message([('object', ({now}, decimal.Decimal(1)))])");
    assert_eq!(send_pickles(port, &format!("[{object}, message([{}])]", valid_metric("after"))), "receipt");
    fixture.wait_for_value("after", now, 1.0);

    let spool = fixture.deployment.path("edge");
    let dead_letters = run_packetboat(&["spool", "dead-letters", "--dir", spool.to_str().unwrap()]);
    assert!(
        String::from_utf8_lossy(&dead_letters.stdout).contains("unsupported pickle opcode 0x63"),
        "{dead_letters:?}"
    );

    for bad_stream in [
        format!("message([{}])[:-1]", valid_metric("cut")),
        "b'line 1\\n'".into(),
        "b'\\0\\x10\\0\\1'".into(),
    ] {
        assert_eq!(send_pickles(port, &format!("[{bad_stream}]")), "reset", "{bad_stream}");
    }

    assert_eq!(
        send_pickles(
            fixture.deployment.node("edge").graphite_address(),
            &format!("[message([{}])]", valid_metric("wrong_port"))
        ),
        "reset"
    );
    fixture.wait_for_log(&format!("send to port {} (listen.pickle)", port.port()));
    assert_eq!(fixture.edge.metrics().sum("packetboat_accepted_metrics_total"), Some(2.0));
}
