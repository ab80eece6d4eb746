//! Tests of whole surveys, over real sockets.

use std::convert::Infallible;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures_util::future::join_all;
use serde_json::Value;
use tokio::net::TcpSocket;
use topology::Topology;

use super::*;

/// The surveyor of the agent `own`, in a mesh with these additional `agents`.
fn create_surveyor(own: &str, agents: &str) -> MeshSurveyor {
    let text = format!("mesh: m\nagents:\n  own: {{ host: own, {own} }}\n{agents}");
    let mesh = Topology::parse(&text).unwrap_or_else(|errors| panic!("{errors}"));
    SurveyHistory::default().create_surveyor(
        &mesh.context_for_node("own"),
        "own",
        &mesh.agents[0].client_tls,
        &Clock::system(),
    )
}

/// A port on loopback that refuses connections, until somebody listens on it.
fn reserve_port() -> (TcpSocket, SocketAddr) {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap();
    (socket, address)
}

async fn request_overview(surveyor: &MeshSurveyor, surveys: &AtomicUsize) -> Value {
    let own_status = async {
        surveys.fetch_add(1, Ordering::Relaxed);
        Ok::<_, Infallible>(NodeStatus::default())
    };
    serde_json::from_slice(&surveyor.cached_or_new_survey_json(own_status).await.unwrap()).unwrap()
}

fn count_nodes_in_state(mesh: &Value, state: &str) -> usize {
    mesh["nodes"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|node| node["state"] == state)
        .count()
}

#[tokio::test(start_paused = true)]
async fn all_browsers_share_a_survey_for_a_moment() {
    let surveyor = create_surveyor("", "");
    let surveys = AtomicUsize::new(0);

    join_all((0..100).map(|_| request_overview(&surveyor, &surveys))).await;
    assert_eq!(surveys.load(Ordering::Relaxed), 1);

    tokio::time::advance(SURVEY_CACHE_TTL).await;
    request_overview(&surveyor, &surveys).await;
    assert_eq!(surveys.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_refusal_on_loopback_counts_only_for_local_nodes() {
    let (_socket, address) = reserve_port();
    let agent =
        |name, host| format!("  {name}: {{ {host} listen: {{ unix: /run/{name}, http: '{address}' }} }}\n");
    let agents = [agent("near", "host: own,"), agent("far", "host: far,"), agent("nameless", "")].concat();

    let mesh = request_overview(&create_surveyor("", &agents), &AtomicUsize::new(0)).await;

    assert_eq!(mesh["nodes"][0]["name"], "near");
    assert_eq!(count_nodes_in_state(&mesh, "dead"), 1);
    assert_eq!(count_nodes_in_state(&mesh, "unknown"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_survey_of_nodes_that_hang_ends_and_the_nodes_take_turns() {
    const NODES: usize = 1100;
    let (socket, address) = reserve_port();
    let _never_accepts = socket.listen(4096).unwrap();
    let mut surveyor = create_surveyor("", "");
    let own = surveyor.roster.members[0].clone();
    let member = |number| RosterMember {
        name: format!("n{number}"),
        http: Some(address),
        ..own.clone()
    };
    surveyor.roster.members.extend((0..NODES).map(member));

    let surveys = AtomicUsize::new(0);
    let mut skipped_counts = Vec::new();
    while skipped_counts.last() != Some(&0) {
        let started_at = Instant::now();
        let mesh = request_overview(&surveyor, &surveys).await;
        assert!(started_at.elapsed() <= SURVEY_TIMEOUT);

        let skipped_count = mesh["nodes"]
            .to_string()
            .matches("timed out before querying it")
            .count();
        assert!(
            skipped_counts.last().is_none_or(|previous| skipped_count < *previous),
            "{skipped_counts:?}, then {skipped_count}"
        );
        assert!(
            skipped_count == 0 || mesh["problem_count"] != 0,
            "nodes that were not queried are a problem"
        );

        skipped_counts.push(skipped_count);
        tokio::time::advance(SURVEY_CACHE_TTL).await;
    }

    assert!(skipped_counts.len() > 1, "all nodes were queried at once");
}

#[test]
fn a_node_with_open_endpoints_presents_no_certificate() {
    let presents_certificate = |listener: &str, extra_tls_settings: &str| {
        let mut own = "open: true, tls: { cert: /c, key: /k".to_owned();
        write!(own, "{extra_tls_settings} }}, listen: {{ unix: /run/a, {listener} }}").unwrap();
        create_surveyor(&own, "").tls.identity.is_some()
    };

    assert!(presents_certificate("http: 127.0.0.1:1", ""));
    assert!(presents_certificate("https: 0.0.0.0:1", ", client_ca: /ca"));
    assert!(!presents_certificate("http: 0.0.0.0:1", ""));
    assert!(!presents_certificate("https: 0.0.0.0:1", ""));
}
