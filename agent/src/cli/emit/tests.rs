//! Tests `emit` against a scripted STOMP peer that can withhold receipts, reject lines or disconnect. The end-to-end
//! tests use a real agent and real brokers.

use std::io::Cursor;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use clap::Parser;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use super::*;

#[derive(Debug, Parser)]
struct EmitCli {
    #[command(flatten)]
    emit: EmitArguments,
}

fn parse_args(words: &[&str]) -> Result<EmitArguments, clap::Error> {
    EmitCli::try_parse_from(std::iter::once(&"emit").chain(words)).map(|cli| cli.emit)
}

/// How the peer behaves after CONNECT.
#[derive(Debug, Clone, Copy)]
enum PeerBehaviour {
    /// Sends every receipt.
    Receipts,
    /// Sends every receipt, and rejects one line of each SEND.
    Rejects,
    /// Sends no receipt.
    Silence,
    /// Sends this many receipts, then ERROR.
    Error(usize),
    /// Sends this many receipts, then hangs up.
    HangUp(usize),
    /// Does not even respond to CONNECT.
    Mute,
}

struct ScriptedStompPeer {
    listener: TcpListener,
    script: PeerBehaviour,
}

impl ScriptedStompPeer {
    async fn new(script: PeerBehaviour) -> Self {
        Self {
            listener: TcpListener::bind("127.0.0.1:0").await.unwrap(),
            script,
        }
    }

    fn address(&self) -> String {
        self.listener.local_addr().unwrap().to_string()
    }

    /// Serves one session to its end and returns its SENDs.
    async fn serve(&self) -> Vec<RecordedFrame> {
        let (mut stream, _) = self.listener.accept().await.unwrap();
        // Closing the socket would discard receipts still delayed by Nagle's algorithm.
        stream.set_nodelay(true).unwrap();

        let mut sends = Vec::new();
        let mut buffer = Vec::new();
        while let Some(frame) = read_frame(&mut stream, &mut buffer).await {
            let response = match (frame.command.as_str(), self.script) {
                ("CONNECT", PeerBehaviour::Mute) => String::new(),
                ("CONNECT", _) => "CONNECTED\nversion:1.2\n\n\0\n".to_owned(),
                ("SEND", PeerBehaviour::Error(receipt_count)) if sends.len() == receipt_count => {
                    "ERROR\nmessage:no more\n\n\0\n".to_owned()
                }
                ("SEND", PeerBehaviour::HangUp(receipt_count)) if sends.len() == receipt_count => {
                    return sends;
                }
                ("SEND", PeerBehaviour::Silence) => String::new(),
                ("SEND", PeerBehaviour::Rejects) => format!(
                    "RECEIPT\nreceipt-id:{}\npacketboat-refused-lines:1\n\n\0\n",
                    frame.header("receipt")
                ),
                _ => format!("RECEIPT\nreceipt-id:{}\n\n\0\n", frame.header("receipt")),
            };

            if frame.command == "SEND" {
                sends.push(frame);
            }
            // A client that timed out does not read the response.
            drop(stream.write_all(response.as_bytes()).await);
        }
        sends
    }

    /// Runs `emit` against this peer. Returns its result and the SENDs of the session.
    async fn run_emit(
        &self,
        words: &[&str],
        input: impl io::Read + Send + 'static,
    ) -> (Result<Option<String>, EmitError>, Vec<RecordedFrame>) {
        let to = self.address();
        let args = parse_args(&[words, &["--to", to.as_str()]].concat()).unwrap();
        let clock = Clock::manual(Arc::new(AtomicI64::new(1_700_000_000_500)));

        tokio::join!(emit(&args, "web1.us.example.net", &clock, input), self.serve())
    }
}

#[derive(Debug)]
struct RecordedFrame {
    command: String,
    headers: String,
    body: String,
}

impl RecordedFrame {
    fn header(&self, name: &str) -> &str {
        let value = self
            .headers
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap_or_else(|| panic!("no {name} in {self:?}"))
    }
}

async fn read_frame(stream: &mut TcpStream, buffer: &mut Vec<u8>) -> Option<RecordedFrame> {
    loop {
        if let Some(nul) = memchr::memchr(0, buffer) {
            let text = String::from_utf8(buffer.drain(..=nul).collect()).unwrap();
            let (head, body) = text.trim_start_matches('\n').split_once("\n\n").unwrap();
            let (command, headers) = head.split_once('\n').unwrap();
            let body = body.trim_end_matches('\0').to_owned();
            return Some(RecordedFrame {
                command: command.to_owned(),
                headers: headers.to_owned(),
                body,
            });
        }
        if stream.read_buf(buffer).await.unwrap_or(0) == 0 {
            return None;
        }
    }
}

#[tokio::test]
async fn a_metric_is_sent_under_the_host_name_with_a_receipt() {
    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["load.1m", "0.25"], io::empty())
        .await;

    assert_eq!(result.unwrap(), None, "a success prints nothing");
    let [send] = &sends[..] else { panic!("{sends:?}") };
    assert_eq!(send.body, "web1_us_example_net.load.1m 0.25 1700000000");
    assert_eq!(send.header("destination"), "/queue/graphite");
    assert_eq!(send.header("persistent"), "true");
    assert_eq!(send.header("content-length"), send.body.len().to_string());
    assert!(!send.header("receipt").is_empty());
}

#[tokio::test]
async fn the_host_prefix_can_be_left_out_or_replaced() {
    let peer = ScriptedStompPeer::new(PeerBehaviour::Receipts).await;
    let (_, sends) = peer
        .run_emit(&["--no-host", "load;dc=us", "-1.5e-3"], io::empty())
        .await;
    assert_eq!(sends[0].body, "load;dc=us -1.5e-3 1700000000");

    let (_, sends) = peer
        .run_emit(&["--prefix", "dc1.web", "load", "-.5", "--destination", "/queue/x"], io::empty())
        .await;
    assert_eq!(sends[0].body, "dc1.web.load -.5 1700000000");
    assert_eq!(sends[0].header("destination"), "/queue/x");
}

#[tokio::test]
async fn invalid_metrics_are_not_sent() {
    let run_offline = async |words: &[&str]| {
        let args = parse_args(words).unwrap();
        emit(&args, "h", &Clock::system(), io::empty()).await.unwrap_err()
    };

    for value in ["abc", "nan", "1_000", "", "1 2", "1\n2", "0x1f"] {
        assert_eq!(
            run_offline(&["a", value]).await.to_string(),
            format!("the value `{value}` is not a decimal number")
        );
    }

    for name in ["", "a b", "a\nb", "a\u{7f}", "x".repeat(5000).as_str()] {
        for words in [&[name, "1"][..], &["--no-host", name, "1"]] {
            let error = run_offline(words).await;
            assert!(matches!(error, EmitError::InvalidName(_)), "{name:?}: {error}");
        }
    }

    assert!(matches!(run_offline(&["a"]).await, EmitError::Usage(_)));
    assert!(matches!(run_offline(&["-", "1"]).await, EmitError::Usage(_)));
}

#[tokio::test]
async fn a_refused_connection_is_an_error_that_names_the_remedy() {
    let port = TcpListener::bind("127.0.0.1:0")
        .await
        .unwrap()
        .local_addr()
        .unwrap()
        .port();
    let args = parse_args(&["a", "1", "--to", &format!("127.0.0.1:{port}")]).unwrap();

    let error = emit(&args, "h", &Clock::system(), io::empty())
        .await
        .unwrap_err()
        .to_string();
    assert!(error.contains(&format!("127.0.0.1:{port}")) && error.contains("--to HOST:PORT"), "{error}");
}

#[tokio::test]
async fn emit_fails_without_a_receipt_in_time() {
    for script in [PeerBehaviour::Silence, PeerBehaviour::Mute] {
        let (result, _) = ScriptedStompPeer::new(script)
            .await
            .run_emit(&["a", "1", "--timeout", "100ms"], io::empty())
            .await;
        let error = result.unwrap_err().to_string();
        assert!(error.contains("within 100ms") && !error.contains('\n'), "{error}");
    }
}

#[tokio::test]
async fn the_text_of_an_error_frame_is_shown() {
    let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Error(0))
        .await
        .run_emit(&["a", "1"], io::empty())
        .await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("the upstream reported: no more"), "{error}");
}

#[tokio::test]
async fn lines_of_standard_input_are_sent_as_they_are() {
    let input = "a 1 1700000001\r\n\nb\t2\nlast.without.lf 3 1700000000";
    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], Cursor::new(input))
        .await;
    assert_eq!(result.unwrap().as_deref(), Some("accepted 3 of 3"));
    let bodies: Vec<&str> = sends.iter().map(|send| send.body.as_str()).collect();
    assert_eq!(bodies, ["a 1 1700000001\nb 2 1700000000", "last.without.lf 3 1700000000"]);

    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-", "--prefix", "p"], Cursor::new(input))
        .await;
    assert_eq!(result.unwrap().as_deref(), Some("accepted 3 of 3"));
    assert_eq!(sends[0].body, "p.a 1 1700000001\np.b 2 1700000000");
}

/// The producer may have died while it wrote `requests 12345`.
#[tokio::test]
async fn an_unfinished_last_line_is_rejected() {
    let input = "a 1 1700000001\nrequests 123";
    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], Cursor::new(input))
        .await;

    let error = result.unwrap_err().to_string();
    assert!(error.contains("unfinished"), "{error}");
    assert_eq!(sends.iter().map(|send| send.body.as_str()).collect::<Vec<_>>(), ["a 1 1700000001"]);
}

#[tokio::test]
async fn a_last_line_like_the_others_needs_no_line_end() {
    for input in ["a 1\nb 2", "a 1 1700000000\nb 2 1700000000"] {
        let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
            .await
            .run_emit(&["-"], Cursor::new(input))
            .await;
        assert_eq!(result.unwrap().as_deref(), Some("accepted 2 of 2"));
    }
}

#[tokio::test]
async fn rejected_lines_are_counted_and_the_others_are_sent() {
    let input = "a 1 1700000001\nb x 1\nc\nd nan 1700000001\ne 5 1700000005\n";
    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], Cursor::new(input))
        .await;
    let error = result.unwrap_err();
    assert_eq!(
        error.to_string(),
        "accepted 2 of 5, skipped 1 nan, rejected 2 (fields 1, value 1), first \"b x 1\": the value is not a finite \
         number; write it like 12 or -0.5, and put no space in the name"
    );
    assert_eq!(sends[0].body, "a 1 1700000001\ne 5 1700000005");

    let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], Cursor::new("a nan\nb 1\n"))
        .await;
    assert_eq!(result.unwrap().as_deref(), Some("accepted 1 of 2, skipped 1 nan"));

    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], io::empty())
        .await;
    assert_eq!(result.unwrap().as_deref(), Some("accepted 0 of 0"));
    assert_eq!(sends.len(), 0);
}

#[tokio::test]
async fn lines_that_the_agent_rejects_are_reported() {
    let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Rejects)
        .await
        .run_emit(&["a", "1"], io::empty())
        .await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("rejected the metric; run `packetboat spool dead-letters`"), "{error}");

    let input = Cursor::new("a 1 1700000001\nb 1 1700000001\nc\n");
    let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Rejects)
        .await
        .run_emit(&["-"], input)
        .await;
    let error = result.unwrap_err().to_string();
    let expected = "accepted 1 of 3, 1 rejected by the agent (see `packetboat spool dead-letters` on its host), rejected 1 ";
    assert!(error.starts_with(expected), "{error}");
}

#[tokio::test]
async fn a_long_stream_is_sent_in_batches_whose_receipts_are_pipelined() {
    let lines: String = (0..200_000)
        .map(|line| format!("some.metric.name{line} {line} 1700000000\n"))
        .collect();
    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], Cursor::new(lines.clone()))
        .await;

    assert_eq!(result.unwrap().as_deref(), Some("accepted 200000 of 200000"));
    assert!(sends.iter().all(|send| send.body.len() <= 64 * 1024));
    assert!(sends.len() < 300, "{} SENDs", sends.len());
    let sent: String = sends.iter().map(|send| send.body.clone() + "\n").collect();
    assert!(sent == lines, "every line arrives once and in order");
}

#[tokio::test]
async fn a_lost_session_reports_how_many_lines_were_accepted() {
    let lines: String = (0..50_000).map(|line| format!("m{line} 1 1700000000\n")).collect();
    for script in [PeerBehaviour::Error(2), PeerBehaviour::HangUp(2)] {
        let (result, sends) = ScriptedStompPeer::new(script)
            .await
            .run_emit(&["-"], Cursor::new(lines.clone()))
            .await;
        let acknowledged_lines: usize = sends[..2].iter().map(|send| send.body.lines().count()).sum();
        let error = result.unwrap_err().to_string();
        assert!(error.starts_with(&format!("accepted {acknowledged_lines} of ")), "{error}");
    }

    let (result, _) = ScriptedStompPeer::new(PeerBehaviour::Silence)
        .await
        .run_emit(&["-", "--timeout", "100ms"], Cursor::new(lines))
        .await;
    let error = result.unwrap_err().to_string();
    assert!(error.starts_with("accepted 0 of ") && error.contains("no receipt"), "{error}");
}

#[tokio::test]
async fn a_read_error_is_reported_after_the_lines_before_it_are_accepted() {
    struct FailingInput(bool);
    impl io::Read for FailingInput {
        fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
            if std::mem::replace(&mut self.0, true) {
                return Err(io::Error::other("the disk is gone"));
            }
            buffer[..15].copy_from_slice(b"a 1 1700000001\n");
            Ok(15)
        }
    }

    let (result, sends) = ScriptedStompPeer::new(PeerBehaviour::Receipts)
        .await
        .run_emit(&["-"], FailingInput(false))
        .await;
    assert_eq!(
        result.unwrap_err().to_string(),
        "accepted 1 of 1: cannot read standard input: the disk is gone"
    );
    assert_eq!(sends[0].body, "a 1 1700000001");
}

#[test]
fn the_target_may_be_a_name_or_an_address_with_or_without_a_port() {
    let check = |options: &[&str], expected| {
        let args = parse_args(&[&["a", "1"], options].concat()).unwrap();
        assert_eq!(args.endpoint().to_string(), expected, "{options:?}");
    };

    check(&[], "127.0.0.1:61613");
    check(&["--tls"], "127.0.0.1:61614");
    check(&["--to", "mq1.example.net:7"], "mq1.example.net:7");
    check(&["--to", "mq1"], "mq1:61613");
    check(&["--to", "mq1", "--ca", "/ca"], "mq1:61614");
    check(&["--to", "[::1]:5", "--tls"], "[::1]:5");
    check(&["--to", "[::1]"], "[::1]:61613");
    check(&["--to", "stomp://mq1"], "mq1:61613");
    check(&["--to", "stomp://[::1]:5"], "[::1]:5");
    check(&["--to", "stomp+tls://mq1"], "mq1:61614");
    assert!(parse_args(&["a", "1", "--to", "stomp+tls://mq1:5"]).unwrap().is_tls());
    assert!(
        parse_address("graphite://db")
            .unwrap_err()
            .contains("use stomp://HOST:PORT")
    );

    for invalid in ["", ":1", "a:", "a:0", "a:b", "a:65536", "::1", "[::1", "[::1]5", "[]:1", "[::1]:"] {
        assert!(parse_address(invalid).is_err(), "{invalid:?}");
    }
}

#[test]
fn options_may_appear_anywhere() {
    for words in [
        &["--to", "h:1", "a", "-1"][..],
        &["a", "--to", "h:1", "-1"],
        &["a", "-1", "--to", "h:1"],
        &["-", "--to", "h:1"],
        &["--to", "h:1", "-"],
    ] {
        let args = parse_args(words).unwrap();
        let value = if args.name == "-" { None } else { Some("-1") };
        assert_eq!(args.value.as_deref(), value, "{words:?}");
        assert_eq!(args.endpoint().to_string(), "h:1", "{words:?}");
    }
}

#[test]
fn the_parser_rejects_invalid_arguments() {
    for words in [
        &[][..],
        &["a", "1", "--prefix", "b c"],
        &["a", "1", "--prefix", "x", "--no-host"],
        &["a", "1", "--timeout", "2"],
        &["a", "1", "--login", "x"],
        &["a", "1", "--cert", "x"],
    ] {
        assert_eq!(parse_args(words).unwrap_err().exit_code(), 2, "{words:?}");
    }
}
