//! Tests which component is at fault, from the nodes' own diagnosis to the overview.

use std::collections::BTreeMap;

use forwarder::LinkState;
use forwarder::link_error::{LinkErrorCause, LinkErrorKind};

use super::*;
use crate::problems::diagnose_node;
use crate::sites::SiteWatermarkStatus;

/// The statuses of the nodes that can be queried.
struct Mesh(BTreeMap<&'static str, NodeStatus>);

impl Mesh {
    fn healthy() -> Self {
        let broker = json!({ "kind": "broker", "name": "mq", "addresses": ["mq:61613"] });
        let graphite = json!({ "kind": "graphite", "database": "g:2003", "addresses": ["g:2003"] });
        let agent = json!({
            "links": [{ "name": "mq", "state": "up", "next_hops": [broker] }],
            "spool": { "links": [{ "name": "mq" }] },
        });
        let consumer = json!({ "links": [{ "name": "g", "state": "up", "next_hops": [graphite, broker] }] });

        let mut statuses = BTreeMap::new();
        for (name, json) in [("us", &agent), ("eu", &agent), ("one", &consumer), ("two", &consumer)] {
            let status = NodeStatus {
                name: name.to_owned(),
                now_ms: WallTime(NOW_MS),
                spool_dir: "/spool".into(),
                ..serde_json::from_value(json.clone()).unwrap()
            };
            statuses.insert(name, status);
        }
        Self(statuses)
    }

    fn status(&mut self, name: &str) -> &mut NodeStatus {
        self.0.get_mut(name).unwrap()
    }

    /// Makes the links of `nodes` fail at `remote` since five minutes ago.
    fn with_outage(mut self, nodes: &[&str], remote: &str, kind: LinkErrorKind) -> Self {
        for name in nodes {
            let link = &mut self.status(name).links[0];
            link.state = LinkState::Down;
            link.since_ms = WallTime(NOW_MS - 5 * MINUTE_MS);
            link.error_cause = Some(LinkErrorCause { is_at_source: remote == "mq", ..kind.into() });
        }
        self
    }

    /// Makes `us` unreachable, with a watermark that stalled `minutes` ago.
    fn with_stalled_site(mut self, minutes: i64) -> Self {
        let until_ms = NOW_MS - minutes * MINUTE_MS;
        let sites =
            json!([{ "origin": "us", "database": "g:2003", "until_ms": until_ms, "state": "stalled" }]);
        self.status("one").watermarks = serde_json::from_value(sites).unwrap();
        self.0.remove("us");
        self
    }

    /// Surveys the mesh.
    fn survey(&self) -> MeshOverview {
        let roster = roster();
        let mut results = SurveyResults::new(&roster, WallTime(NOW_MS));
        for member in &roster.members {
            record_failure(&mut results, &member.name, NodeQueryErrorKind::NotExposed);
        }

        for (name, status) in &self.0 {
            let json = json!(NodeStatus { problems: diagnose_node(status), ..status.clone() });
            record_status(&mut results, name, json);
        }
        MeshOverview::from_results("m", results, WallTime(NOW_MS))
    }

    /// Asserts that exactly these components have a problem and are shown as at fault.
    #[track_caller]
    fn assert_at_fault(&self, expected: &[&str]) {
        let overview = self.survey();
        let mut listed: Vec<_> = overview
            .problems
            .iter()
            .map(|entry| entry.problem.component.to_string())
            .collect();
        listed.sort();
        assert_eq!(listed, expected);
        assert_eq!(shown_at_fault(&overview), expected);
    }
}

fn shown_at_fault(overview: &MeshOverview) -> Vec<String> {
    let mut names = Vec::new();
    let mut add = |component: Component, level, impact: &Impact| {
        if level < HealthLevel::Unknown && !impact.is_affected {
            names.push(component.to_string());
        }
    };
    for node in &overview.nodes {
        add(node.component(), node.level, &node.impact);
    }
    for view in &overview.databases {
        add(Component::database(&view.database.name), view.rating.level, &view.rating.impact);
    }
    for edge in &overview.edges {
        add(Component::path(&edge.node, &edge.remote.name), edge.rating.level, &edge.rating.impact);
    }
    names.sort();
    names
}

fn without_carbon() -> Mesh {
    Mesh::healthy().with_outage(&["one", "two"], "g", LinkErrorKind::Other)
}

#[test]
fn a_link_outage_belongs_to_the_remote_the_path_or_the_node() {
    for (nodes, remote, error, expected) in [
        (&["one", "two"][..], "g", LinkErrorKind::Other, "database g:2003"),
        (&["one"], "g", LinkErrorKind::Unreachable, "path from one to g:2003"),
        (&["us", "eu", "one", "two"], "mq", LinkErrorKind::Other, "broker mq"),
        (&["us"], "mq", LinkErrorKind::Unreachable, "path from us to mq"),
        (&["two"], "mq", LinkErrorKind::Unreachable, "path from two to mq"),
        (&["us"], "mq", LinkErrorKind::LoginRejected, "node us"),
        (&["one"], "mq", LinkErrorKind::LoginRejected, "node one"),
        (&["us"], "mq", LinkErrorKind::Credentials, "node us"),
        (&["us", "eu", "one", "two"], "mq", LinkErrorKind::Credentials, "broker mq"),
    ] {
        Mesh::healthy()
            .with_outage(nodes, remote, error)
            .assert_at_fault(&[expected]);
    }
}

#[test]
fn everything_upstream_of_a_dead_carbon_names_it() {
    let overview = without_carbon().survey();

    assert_eq!(Vec::from_iter(&overview.problems[0].affected), ["eu", "mq", "one", "two", "us"]);
    assert_eq!(overview.nodes[0].description, "affected by Graphite g:2003");
    for edge in &overview.edges {
        assert_eq!(edge.rating.impact.is_affected, ["one", "two"].contains(&edge.node.as_str()), "{edge:?}");
    }
}

#[test]
fn a_dead_carbon_hides_no_second_fault() {
    without_carbon()
        .with_stalled_site(5)
        .assert_at_fault(&["database g:2003"]);
    without_carbon()
        .with_stalled_site(9)
        .assert_at_fault(&["database g:2003", "node us"]);
    without_carbon()
        .with_outage(&["us"], "mq", LinkErrorKind::Unreachable)
        .assert_at_fault(&["database g:2003", "path from us to mq"]);

    let mut mesh = without_carbon();
    mesh.status("eu").spool.is_full = true;
    mesh.assert_at_fault(&["database g:2003", "node eu"]);
}

#[test]
fn a_link_that_is_still_in_backoff_is_no_new_fault() {
    let mut mesh = Mesh::healthy().with_outage(&["one"], "g", LinkErrorKind::Other);
    mesh.status("two").links[0].since_ms = WallTime(NOW_MS - MINUTE_MS / 3);

    mesh.assert_at_fault(&["database g:2003"]);
}

#[test]
fn the_backlog_of_another_site_is_no_fault_of_the_consumer() {
    for (blocked_at, expected) in [("one", &[][..]), ("us", &["node us"])] {
        let mut mesh = Mesh::healthy().with_stalled_site(3);
        mesh.status("eu").links[0].since_ms = WallTime(NOW_MS - MINUTE_MS / 6);

        let site = &mut mesh.status("one").watermarks[0];
        site.state = SiteWatermarkStatus::Behind;
        site.blocked_at = Some(blocked_at.to_owned());

        assert_eq!(shown_at_fault(&mesh.survey()), expected);
    }
}

#[test]
fn a_cause_is_as_severe_as_its_worst_consequence() {
    let mut mesh = without_carbon().with_stalled_site(3);
    mesh.status("one").links[0].since_ms = WallTime(NOW_MS - MINUTE_MS);

    let problems = diagnose_node(mesh.status("one"));
    assert_eq!((problems[0].kind, problems[0].severity), (ProblemKind::LinkDown, Severity::Critical));
    assert_eq!(problems[1].caused_by, Some(Component::database("g:2003")));
}

#[test]
fn a_health_report_cannot_shift_the_blame_and_may_have_unknown_kinds() {
    for (kind, component_kind, name) in
        [("link_down", "database", "g:2003"), ("node_down", "node", "eu"), ("eclipse", "moon", "io")]
    {
        let mut problem = problem_json(kind, "critical", "present", "spool", 1);
        problem["component"] = json!({ "kind": component_kind, "name": name });
        problem["caused_by"] = json!({ "kind": "broker", "name": "mq" });

        let mut mesh = Mesh::healthy();
        let hub = mesh.status("eu");
        hub.peers = serde_json::from_value(status_with_dmz_contact(1)["neighbours"].take()).unwrap();
        hub.peer_health = serde_json::from_value(json!([{ "name": "dmz", "problems": [problem] }])).unwrap();

        mesh.assert_at_fault(&["node dmz"]);
        assert_eq!(mesh.survey().summary, "5 nodes: 4 responding, 1 heard indirectly");
    }
}

#[test]
fn a_clock_that_both_consumers_notice_is_one_fault_of_its_host() {
    let mut mesh = Mesh::healthy();
    for name in ["one", "two"] {
        mesh.status(name).clocks =
            serde_json::from_value(json!([{ "node": "dmz", "ahead_ms": 10 * MINUTE_MS }])).unwrap();
    }
    mesh.assert_at_fault(&["node dmz"]);

    let overview = mesh.survey();
    assert_eq!(overview.problems[0].problem.subject.to_string(), "node dmz");
    assert_eq!(overview.nodes[0].description, "its clock is 10m ahead of this host's (reported by one)");
}

#[test]
fn a_node_of_an_unsupported_release_is_at_fault() {
    let mut mesh = Mesh::healthy();
    mesh.status("us").name = "us".to_owned();
    mesh.status("us").version = "0.0.1".to_owned();

    mesh.assert_at_fault(&["node us"]);
    assert_eq!(mesh.survey().problems[0].problem.kind, ProblemKind::NodeOutdated);
}

#[test]
fn a_site_that_reaches_nobody_blames_only_its_own_path() {
    let mut mesh = Mesh::healthy().with_outage(&["us"], "mq", LinkErrorKind::Unreachable);
    mesh.0.retain(|name, _| *name == "us");
    mesh.status("us").forecast.full_seconds = Some(26 * 3600);
    mesh.assert_at_fault(&["path from us to mq"]);

    let overview = mesh.survey();
    let headline = overview.problems[0].problem.headline.as_deref();
    assert_eq!(headline, Some("us cannot reach mq. Spool full in about 1d 2h"));
    for node in overview.nodes.iter().filter(|node| node.name != "us") {
        assert_eq!(node.level, HealthLevel::Unknown, "{}", node.name);
    }
}

#[test]
fn a_broker_that_rejects_every_login_has_lost_its_users() {
    let mesh = Mesh::healthy().with_outage(&["us", "eu", "one", "two"], "mq", LinkErrorKind::LoginRejected);
    mesh.assert_at_fault(&["broker mq"]);

    let problem = &mesh.survey().problems[0].problem;
    assert_eq!(problem.headline.as_deref(), Some("broker mq rejects all logins"));
    assert!(problem.remedy.contains("Install its bundle again"), "{problem:?}");
}

#[test]
fn a_site_has_its_own_problems_and_those_of_its_route() {
    let cut_off = Mesh::healthy().with_outage(&["us"], "mq", LinkErrorKind::Unreachable);
    let one_consumer = Mesh::healthy().with_outage(&["two"], "mq", LinkErrorKind::Unreachable);

    for (mesh, expected) in [
        (cut_off, [Some("path from us to mq"), None]),
        (Mesh::healthy().with_stalled_site(10), [Some("node us"), None]),
        (one_consumer, [None, None]),
        (without_carbon(), [Some("database g:2003"); 2]),
    ] {
        let overview = mesh.survey();
        let culprits = ["us", "eu"].map(|site| {
            let problems = overview.problems_of_site(site);
            problems.first().map(|problem| problem.component.to_string())
        });
        assert_eq!(culprits, expected.map(|name| name.map(str::to_owned)));
    }
}

#[test]
fn a_dead_proxy_affects_only_its_own_site() {
    let mut mesh = Mesh::healthy().with_outage(&["us"], "mq", LinkErrorKind::Proxy);
    mesh.0.retain(|name, _| *name == "us");

    mesh.assert_at_fault(&["path from us to mq"]);
    assert_eq!(Vec::from_iter(&mesh.survey().problems[0].affected), ["us"]);
}

#[test]
fn a_hub_stays_healthy_without_a_site_that_it_collects_from() {
    for (error, culprit, headline) in [
        (LinkErrorKind::Unreachable, "path from eu to dmz", "eu cannot reach dmz"),
        (LinkErrorKind::Other, "node dmz", "agent dmz is unreachable"),
    ] {
        let link = json!({ "name": "dmz", "next_hops": [{ "kind": "agent", "name": "dmz", "addresses": ["dmz:1"] }] });
        let mut mesh = Mesh::healthy();
        mesh.status("eu")
            .links
            .insert(0, serde_json::from_value(link).unwrap());
        let mesh = mesh.with_outage(&["eu"], "dmz", error);

        let overview = mesh.survey();
        assert_eq!(overview.problems[0].problem.component.to_string(), culprit);
        assert_eq!(overview.problems[0].problem.headline.as_deref(), Some(headline));
        let hub = overview.nodes.iter().find(|node| node.name == "eu").unwrap();
        assert_eq!(hub.condition, NodeCondition::Ok, "{hub:?}");
    }
}
