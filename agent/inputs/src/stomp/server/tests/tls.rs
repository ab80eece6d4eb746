//! Tests of the STOMP server over TLS.

use access::tls::testing::TlsFixture;
use access::tls::{ClientCertPolicy, ListenerCertificates};
use forwarder::tls::testing::CertificateSpec;
use tokio::io::AsyncRead;

use super::*;

/// Runs `test` against a server with a plaintext listener and a TLS listener. `test` receives the TLS address.
async fn with_both_ports<F: Future<Output = ()>>(
    settings: StompServerSettings,
    acceptor: TlsSessionAcceptor,
    test: impl FnOnce(TestStompServer, SocketAddr) -> F,
) {
    with_both_ports_and_limits(open_access().clients, settings, acceptor, test).await;
}

async fn with_both_ports_and_limits<F: Future<Output = ()>>(
    clients: ClientLimiter,
    settings: StompServerSettings,
    acceptor: TlsSessionAcceptor,
    test: impl FnOnce(TestStompServer, SocketAddr) -> F,
) {
    with_server(settings, async |rig: TestStompServer| {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let listeners = PlainAndTlsListeners::with_tls(listener, acceptor);
        let backend = rig.backend.subscribe();
        let server = serve(listeners, backend, clients, Clock::system(), rig.stop.clone());
        tokio::join!(server, test(rig, address));
    })
    .await;
}

async fn certificates(tls: &TlsFixture) -> ListenerCertificates {
    tls.load_certificates(&tls.server_settings()).await
}

/// Reads until `expected` arrives, and returns everything received.
async fn read_until(stream: &mut (impl AsyncRead + Unpin), expected: &str) -> String {
    let mut response = String::new();
    while !response.contains(expected) {
        let mut bytes = vec![0; 4096];
        let result = timeout(TEST_TIMEOUT, stream.read(&mut bytes))
            .await
            .expect("data arrives in time");
        let bytes_read = result.unwrap_or_else(|error| panic!("{error} after {response:?}"));
        assert_ne!(bytes_read, 0, "closed before {expected:?}, after {response:?}");
        response += std::str::from_utf8(&bytes[..bytes_read]).unwrap();
    }
    response
}

#[tokio::test]
async fn a_send_gets_its_receipt_over_tls() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        let mut client = tls.connect(address, None).await.unwrap();
        client
            .write_all((CONNECT.to_owned() + &send_frame(1, "a 1 1700000002")).as_bytes())
            .await
            .unwrap();
        client.flush().await.unwrap();
        read_until(&mut client, &receipt_frame(1)).await;
        assert_eq!(rig.report().await.accepted.lines, 1);

        // This frame is larger than any TLS record.
        let body = "a 1 1700000002\n".repeat(40_000);
        client.write_all(send_frame(2, &body).as_bytes()).await.unwrap();
        client.write_all(b"DISCONNECT\nreceipt:bye\n\n\0").await.unwrap();
        client.flush().await.unwrap();
        read_until(&mut client, &receipt_frame("bye")).await;
        assert_eq!(client.read(&mut [0; 1]).await.unwrap(), 0, "ended by close_notify");
        assert_eq!(rig.report().await.accepted.lines, 40_001);
        rig.stop();
    })
    .await;
}

#[tokio::test]
#[ignore = "slow; tests/run includes it"]
async fn a_full_spool_does_not_keep_tls_clients_that_have_disconnected() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        rig.fill_spool().await;
        let mut client = tls.connect(address, None).await.unwrap();

        let frames = CONNECT.to_owned() + &send_frame(1, "a 1 1700000002").repeat(1000);
        client.write_all(frames.as_bytes()).await.unwrap();
        client.shutdown().await.unwrap();

        read_until(&mut client, "the spool is full").await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn many_receipts_reach_a_client_that_reads_late() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        let mut client = tls.connect(address, None).await.unwrap();
        client.write_all(CONNECT.as_bytes()).await.unwrap();
        client.flush().await.unwrap();
        read_until(&mut client, "\0").await;

        let long_id = "r".repeat(2000);
        let frames: String = (0..2000)
            .map(|number| send_frame(format_args!("{long_id}{number}"), "a 1 1700000002"))
            .collect();
        let (mut reader, mut writer) = tokio::io::split(client);
        let send_frames = async {
            writer.write_all(frames.as_bytes()).await.unwrap();
            writer.flush().await.unwrap();
        };
        let receive_receipts = async {
            while rig.report().await.accepted.lines == 0 {
                tokio::task::yield_now().await;
            }
            read_until(&mut reader, &format!("receipt-id:{long_id}1999\n")).await;
        };
        tokio::join!(send_frames, receive_receipts);
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_client_on_the_wrong_port_gets_an_error() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        let mut plain = RawStompClient::connect_tcp(address).await;
        plain.write(CONNECT).await;
        let response = plain.read_to_end().await;
        assert_eq!(
            error_text(&response).trim_end_matches(['\0', '\n']),
            "this port requires STOMP over TLS: enable TLS, or use a plaintext port"
        );

        let error = tls.connect(rig.address, None).await.unwrap_err();
        assert_eq!(error, "the peer does not speak TLS: use its TLS port, or a scheme without TLS");

        let mut hello = RawStompClient::connect_tcp(rig.address).await;
        hello.write("\x16\x03\x01\x02").await;
        let response = hello.read_to_end().await;
        assert!(error_text(&response).contains("use the listen.stomp+tls port"), "{response}");
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_silent_client_is_closed_in_time_while_others_are_served() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    let acceptor = acceptor.with_timeout(Duration::from_secs(3));
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        let mut silent = TcpStream::connect(address).await.unwrap();
        let mut slow = TcpStream::connect(address).await.unwrap();
        slow.write_all(b"\x16\x03\x01\x02").await.unwrap();

        let mut client = tls.connect(address, None).await.unwrap();
        client
            .write_all((CONNECT.to_owned() + &send_frame(1, "a 1 1700000002")).as_bytes())
            .await
            .unwrap();
        client.flush().await.unwrap();
        read_until(&mut client, &receipt_frame(1)).await;

        for stalled in [&mut silent, &mut slow] {
            let result = timeout(TEST_TIMEOUT, stalled.read(&mut [0; 1]))
                .await
                .expect("the server closes the connection");
            assert!(!matches!(result, Ok(1..)), "{result:?}");
        }

        client
            .write_all(send_frame(2, "a 1 1700000002").as_bytes())
            .await
            .unwrap();
        client.flush().await.unwrap();
        read_until(&mut client, &receipt_frame(2)).await;
        rig.stop();
    })
    .await;
}

#[tokio::test]
async fn a_client_over_the_limit_gets_an_error_over_tls() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls).await.acceptor(ClientCertPolicy::Required);
    with_both_ports_and_limits(
        access_with_connection_limit(1).clients,
        default_settings(),
        acceptor,
        async |rig: TestStompServer, address| {
            let _first = tls.connect(address, None).await.unwrap();
            let mut second = tls.connect(address, None).await.unwrap();
            let response = read_until(&mut second, "\0").await;
            assert!(
                error_text(&response).contains("the connection limit of 1 has been reached"),
                "{response}"
            );
            rig.stop();
        },
    )
    .await;
}

#[tokio::test]
async fn only_a_client_with_a_certificate_of_the_ca_gets_in() {
    let tls = TlsFixture::new();
    let mutual = tls.load_certificates(&tls.mutual_tls_settings()).await;
    let certificate = tls.ca.issue(CertificateSpec::for_hosts(&["web-1.test"]));
    with_both_ports(
        default_settings(),
        mutual.acceptor(ClientCertPolicy::Required),
        async |rig: TestStompServer, address| {
            let mut client = tls.connect(address, Some(&certificate)).await.unwrap();
            client.write_all(CONNECT.as_bytes()).await.unwrap();
            client.flush().await.unwrap();
            read_until(&mut client, "CONNECTED").await;

            // In TLS 1.3 a client can send data before it learns that it was rejected.
            let mut anonymous = tls.connect(address, None).await.unwrap();
            let error = match anonymous.write_all(CONNECT.as_bytes()).await {
                Ok(()) => timeout(TEST_TIMEOUT, anonymous.read(&mut [0; 1]))
                    .await
                    .unwrap()
                    .unwrap_err(),
                Err(error) => error,
            };
            assert!(error.to_string().contains("set tls.cert and tls.key"), "{error}");
            rig.stop();
        },
    )
    .await;
}

/// The agent stops at once, even during a handshake.
#[tokio::test]
async fn an_open_handshake_does_not_delay_a_stop() {
    let tls = TlsFixture::new();
    let acceptor = certificates(&tls)
        .await
        .acceptor(ClientCertPolicy::Required)
        .with_timeout(2 * TEST_TIMEOUT);
    with_both_ports(default_settings(), acceptor, async |rig: TestStompServer, address| {
        let mut silent = TcpStream::connect(address).await.unwrap();
        // Once this client is connected, the server has accepted the silent one before it.
        tls.connect(address, None).await.unwrap();

        rig.stop();
        let result = timeout(TEST_TIMEOUT, silent.read(&mut [0; 1]))
            .await
            .expect("the server closes the connection");
        assert!(!matches!(result, Ok(1..)), "{result:?}");
    })
    .await;
}
