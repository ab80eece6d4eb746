//! Tests of the Unix socket, where the receipt is the line `ok`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use rustix::process::getuid;
use tokio::net::UnixStream;

use super::*;

/// Adds a Unix socket to `agent`.
async fn add_unix_listener(agent: &mut GraphiteTestAgent, limits: ClientLimits) -> PathBuf {
    let path = agent.dir.path().join("edge.sock");
    let socket = GraphiteUnixListener::bind(&path).await.unwrap();
    let shared = agent.listener_state();
    agent
        .tasks
        .spawn(serve_unix(socket, ClientLimiter::new(limits), shared));
    path
}

/// Sends `lines`, and half-closes the connection.
async fn send_and_half_close(path: &Path, lines: &[u8]) -> UnixStream {
    let mut client = UnixStream::connect(path).await.unwrap();
    client.write_all(lines).await.unwrap();
    client.shutdown().await.unwrap();
    client
}

/// Returns everything that the agent sends before it closes the connection.
async fn read_response(mut client: UnixStream) -> String {
    let mut response = String::new();
    timeout(STEP_TIMEOUT, client.read_to_string(&mut response))
        .await
        .expect("the agent closes the connection")
        .unwrap();
    response
}

async fn assert_no_unix_response(client: &mut UnixStream) {
    assert!(
        timeout(NO_RESPONSE_TIMEOUT, client.read(&mut [0; 16])).await.is_err(),
        "the agent must not respond yet"
    );
}

#[tokio::test]
async fn ok_comes_once_all_lines_are_committed() {
    let mut agent = GraphiteTestAgent::new().await;
    let path = add_unix_listener(&mut agent, ClientLimits::default()).await;
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o666);

    let mut client =
        send_and_half_close(&path, b"a 1 1700000001\nb 2 1700000002\r\nlast.without.lf 3 1700000000").await;
    assert_no_unix_response(&mut client).await;

    agent.start_committing();
    assert_eq!(read_response(client).await, "ok\n");
    assert_eq!(
        agent.committed_lines().await,
        "a 1 1700000001\nb 2 1700000002\nlast.without.lf 3 1700000000\n"
    );
}

#[tokio::test]
async fn rejected_lines_are_counted_and_kept_under_the_name_of_their_user() {
    let mut agent = GraphiteTestAgent::new().await;
    let path = add_unix_listener(&mut agent, ClientLimits::default()).await;
    agent.start_committing();

    let response =
        read_response(send_and_half_close(&path, b"a 1 1700000001\nbad\nsensor nan 1700000001\n").await)
            .await;

    assert_eq!(response, "1 lines refused, the others are on disk; see `packetboat spool dead-letters`\n");
    let client_errors = agent.intake.client_errors().current_errors();
    assert_eq!(client_errors[0].client, format!("uid {}", getuid().as_raw()));
}

#[tokio::test]
async fn if_a_commit_fails_the_client_gets_an_error() {
    let mut agent = GraphiteTestAgent::new().await;
    let path = add_unix_listener(&mut agent, ClientLimits::default()).await;
    let closed = send_and_half_close(&path, b"a 1 1700000001\n").await;
    let mut open = UnixStream::connect(&path).await.unwrap();
    open.write_all(b"b 1 1700000001\n").await.unwrap();
    assert_no_unix_response(&mut open).await;

    agent.fail_all_commits();

    for client in [closed, open] {
        let response = read_response(client).await;
        assert!(response.starts_with("error: the lines were not committed: "), "{response}");
    }
}

#[tokio::test]
async fn when_the_agent_stops_only_half_closed_connections_get_ok() {
    let mut agent = GraphiteTestAgent::new().await;
    let path = add_unix_listener(&mut agent, ClientLimits::default()).await;
    let closed = send_and_half_close(&path, b"a 1 1700000001\n").await;
    let mut open = UnixStream::connect(&path).await.unwrap();
    open.write_all(b"b 1 1700000001\nunfinished").await.unwrap();
    assert_no_unix_response(&mut open).await;

    agent.stop.cancel();
    agent.start_committing();

    assert_eq!(read_response(closed).await, "ok\n");
    assert_eq!(read_response(open).await, "error: the agent is shutting down\n");
    assert!(!path.exists());
}

/// Unread lines would turn the close into a reset, which hides the response from `nc`.
#[tokio::test]
async fn a_client_whose_lines_are_not_read_gets_an_error() {
    let mut agent = GraphiteTestAgent::with_limits(ClientLimits::default(), Some(1));
    agent.commit_until_full().await;
    let path =
        add_unix_listener(&mut agent, ClientLimits { connections: 1, ..ClientLimits::default() }).await;

    let mut first = send_and_half_close(&path, b"a 1 1700000001\n").await;
    assert_no_unix_response(&mut first).await;
    assert_eq!(
        read_response(send_and_half_close(&path, b"").await).await,
        "error: the connection limit of 1 has been reached\n"
    );

    agent.stop.cancel();
    assert_eq!(read_response(first).await, "error: the agent is shutting down\n");
    assert_eq!(agent.committed_lines().await, "");
}

#[tokio::test]
async fn only_the_socket_of_a_dead_process_is_replaced() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("edge.sock");

    let other_listener = UnixListener::bind(&path).unwrap();
    let error = GraphiteUnixListener::bind(&path).await.unwrap_err();
    let own_pid = i32::try_from(std::process::id()).unwrap();
    assert!(matches!(error, UnixSocketError::InUse { process: Some(id), .. } if id == own_pid), "{error}");

    drop(other_listener);
    assert!(path.exists(), "a socket outlives its process");
    drop(GraphiteUnixListener::bind(&path).await.unwrap());
    assert!(!path.exists());

    fs::write(&path, "precious").unwrap();
    let error = GraphiteUnixListener::bind(&path).await.unwrap_err();
    assert!(matches!(error, UnixSocketError::NotASocket(_)), "{error}");
    assert_eq!(fs::read(&path).unwrap(), b"precious");
}
