use super::mock_peer::{CONNECTED, MockStompPeer, open_mock_session_with, test_login};
use super::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
use tokio::net::TcpListener;

async fn handshake_error_for(response: &str) -> String {
    let settings = StompClientSettings::default();
    match open_mock_session_with(64 * 1024, response, &settings).await {
        Ok(_) => panic!("the session is open"),
        Err(error) => error.to_string(),
    }
}

#[tokio::test]
async fn connect_has_the_login_unescaped_and_our_stomp_versions() {
    for (escaping, passcode) in
        [(BackslashEscaping::Unescaped, "se:cret\\1"), (BackslashEscaping::Doubled, "se:cret\\\\1")]
    {
        let (local, remote) = duplex(1000);
        let mut peer = MockStompPeer::new(remote);
        let server = async {
            let connect = peer.read_frame().await.unwrap();
            peer.send_bytes(CONNECTED).await;
            connect
        };
        let login = test_login();
        let settings = StompClientSettings::default();

        let client = StompClientConnection::open(local, "mq1:61613", &login, escaping, &settings);
        let (connection, connect) = tokio::join!(client, server);

        assert_eq!(connection.unwrap().connected_frame().version, StompVersion::V1_2);
        assert_eq!(connect.head[..3], ["CONNECT", "accept-version:1.0,1.1,1.2", "heart-beat:10000,10000"]);
        assert_eq!(connect.header("host"), Some("/"));
        assert_eq!(connect.header("login"), Some("packetboat"));
        assert_eq!(connect.header("passcode"), Some(passcode));
    }
}

#[tokio::test]
async fn each_version_is_accepted() {
    for (response, version) in [
        ("CONNECTED\nsession:1\n\n\0", StompVersion::V1_0),
        ("CONNECTED\nversion:1.0\nheart-beat:x\n\n\0", StompVersion::V1_0),
        ("CONNECTED\nversion:1.1\n\n\0\n", StompVersion::V1_1),
        ("\n\nCONNECTED\r\nversion:1.2\r\n\r\n\0\r\n", StompVersion::V1_2),
    ] {
        let settings = StompClientSettings::default();
        let (connection, _peer) = open_mock_session_with(1000, response, &settings).await.unwrap();
        assert_eq!(connection.connected_frame().version, version);
    }
}

#[tokio::test]
async fn frames_that_arrive_with_connected_are_kept() {
    let response = format!("{CONNECTED}RECEIPT\nreceipt-id:5\n\n\0");
    let (mut connection, _peer) = open_mock_session_with(1000, &response, &StompClientSettings::default())
        .await
        .unwrap();
    assert!(
        matches!(connection.next_frame().await, Ok(ReceiptOrMessageFrame::Receipt(receipt)) if receipt.id == "5")
    );
}

#[tokio::test]
async fn the_error_for_a_rejected_login_has_the_text_of_the_broker() {
    let error =
        handshake_error_for("ERROR\nmessage:Bad CONNECT\n\nAccess refused for user 'packetboat'\n\0\n").await;
    assert_eq!(
        error,
        "the login was rejected: Bad CONNECT: Access refused for user 'packetboat' (check login, \
         passcode_file and vhost)"
    );
}

#[tokio::test]
async fn each_invalid_response_to_connect_has_its_own_error() {
    for (response, expected) in [
        ("AMQP\0\0\x09\x01", "invalid response to CONNECT: `AMQP\\x00\\x00\\t\\x01` is not a STOMP command"),
        ("CONNECTED\nversion:3.0\n\n\0", "invalid response to CONNECT: the upstream chose version `3.0`"),
        (
            "CONNECTED\nversion:1.2\nheart-beat:fast\n\n\0",
            "invalid response to CONNECT: heart-beat `fast` is not two numbers",
        ),
        ("RECEIPT\nreceipt-id:1\n\n\0", "invalid response to CONNECT: neither CONNECTED nor ERROR"),
    ] {
        assert_eq!(handshake_error_for(response).await, expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_silent_peer_ends_the_handshake_in_time() {
    let error = handshake_error_for("\n\nCONNECT").await;
    assert_eq!(error, "no response to CONNECT within 10s (is this the STOMP port?)");
}

#[tokio::test]
async fn a_value_that_would_break_the_frame_is_not_sent() {
    let (local, remote) = duplex(1000);
    let login = StompLogin {
        host: "/\nlogin:root".into(),
        login: None,
        passcode: None,
        node: None,
    };

    let error = StompClientConnection::open(
        local,
        "mq1",
        &login,
        BackslashEscaping::Unescaped,
        &StompClientSettings::default(),
    )
    .await
    .unwrap_err();

    assert!(matches!(error, StompHandshakeError::InvalidHeaderValue("host")));
    assert!(MockStompPeer::new(remote).read_frame().await.is_none());
}

/// Accepts one connection, responds to its CONNECT, and returns the CONNECT.
async fn respond_to_one_connect(listener: &TcpListener, response: &str) -> String {
    let (mut stream, _) = listener.accept().await.unwrap();
    let mut connect = Vec::new();
    while !connect.ends_with(b"\0") {
        assert_ne!(stream.read_buf(&mut connect).await.unwrap(), 0);
    }

    stream.write_all(response.as_bytes()).await.unwrap();
    String::from_utf8(connect).unwrap()
}

fn local_upstream(ports: &[u16], passcode_file: Option<std::path::PathBuf>) -> StompUpstream {
    let endpoint = |&port: &u16| Endpoint { host: "127.0.0.1".to_owned(), port };
    StompUpstream {
        endpoints: ports.iter().map(endpoint).collect(),
        vhost: "/".to_owned(),
        login: Some("packetboat".to_owned()),
        passcode_file,
        send_headers: Vec::new(),
        subscribe_headers: Vec::new(),
        is_agent: false,
        is_external: false,
        proxy: None,
        prefer_first: false,
        tls: None,
    }
}

async fn bind_listener() -> (TcpListener, u16) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    (listener, port)
}

#[tokio::test]
async fn a_broker_that_rejects_is_skipped_like_one_that_is_down() {
    let (first, first_port) = bind_listener().await;
    let (second, second_port) = bind_listener().await;
    let upstream = local_upstream(&[first_port, second_port], None);
    let settings = StompClientSettings::default();

    let (connection, _, _) = tokio::join!(
        connect(&upstream, None, &settings),
        respond_to_one_connect(&first, "ERROR\nmessage:standby\n\n\0"),
        respond_to_one_connect(&second, CONNECTED),
    );

    assert_eq!(connection.unwrap().peer(), format!("127.0.0.1:{second_port}"));
}

#[tokio::test]
async fn if_all_endpoints_fail_the_error_lists_every_reason() {
    let (first, first_port) = bind_listener().await;
    let (closed_listener, closed_port) = bind_listener().await;
    drop(closed_listener);
    let upstream = local_upstream(&[first_port, closed_port], None);
    let settings = StompClientSettings::default();

    let (result, _) = tokio::join!(
        connect(&upstream, None, &settings),
        respond_to_one_connect(&first, "ERROR\nmessage:standby\n\n\0")
    );

    let text = result.err().unwrap().to_string();
    assert!(text.starts_with(&format!("127.0.0.1:{first_port}: the login was rejected: standby")), "{text}");
    assert!(text.contains(&format!("; cannot reach 127.0.0.1:{closed_port} (")), "{text}");
}

#[tokio::test]
async fn a_rejected_passcode_with_a_backslash_is_retried_unescaped() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("passcode");
    std::fs::write(&file, "a\\b\n").unwrap();

    let (listener, port) = bind_listener().await;
    let upstream = local_upstream(&[port], Some(file));
    let settings = StompClientSettings::default();
    let broker = async {
        let first = respond_to_one_connect(&listener, "ERROR\nmessage:no\n\n\0").await;
        (first, respond_to_one_connect(&listener, CONNECTED).await)
    };

    let (connection, (first, second)) = tokio::join!(connect(&upstream, None, &settings), broker);

    assert!(connection.is_ok());
    assert!(first.contains("\npasscode:a\\\\b\n"), "{first}");
    assert!(second.contains("\npasscode:a\\b\n"), "{second}");
}

#[tokio::test]
async fn without_a_passcode_no_connection_is_attempted() {
    let upstream = local_upstream(&[1], Some("/nonexistent/passcode".into()));
    let error = connect(&upstream, None, &StompClientSettings::default())
        .await
        .err()
        .unwrap();
    assert!(matches!(error, StompConnectError::Passcode(_)));
    assert!(
        error
            .to_string()
            .starts_with("cannot read the passcode file /nonexistent/passcode: ")
    );
}
