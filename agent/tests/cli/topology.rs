//! Tests the `packetboat topology` subcommands.

use std::io::Write;
use std::process::{Command, Stdio};

const EXAMPLES_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../topology/examples");

/// Runs `packetboat topology` with these arguments and this standard input. Returns the exit code, standard output
/// and standard error.
fn run_topology_command(arguments: &[&str], input: &str) -> (Option<i32>, String, String) {
    let mut command = Command::new(env!("CARGO_BIN_EXE_packetboat"));
    command.arg("topology").args(arguments).current_dir(EXAMPLES_DIR);
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());

    let mut child = command.spawn().unwrap();
    // A command with invalid arguments exits before it reads its input.
    drop(child.stdin.take().unwrap().write_all(input.as_bytes()));

    let output = child.wait_with_output().unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.code(), text(output.stdout), text(output.stderr))
}

#[track_caller]
fn assert_output(arguments: &[&str], input: &str, expected: &str) {
    assert_eq!(run_topology_command(arguments, input), (Some(0), expected.to_owned(), String::new()));
}

#[test]
fn a_route_has_one_line_for_each_hop() {
    assert_output(
        &["route", "world.cpu", "--from", "ap-south", "-t", "world.yaml"],
        "",
        "world.cpu reaches the database
  ap-south       over link world to  eu
  eu             is drained by       graphite-eu-1 or graphite-eu-2
  graphite-eu-1  writes to           graphite.eu.example.net:2003
  graphite-eu-2  writes to           graphite.eu.example.net:2003
",
    );
}

#[test]
fn a_route_follows_the_results_of_aggregates() {
    let text = "mesh: m
agents:
  a:
    forward: { name: g, to: 'graphite://g', rules: [{ drop: all.debug }] }
    aggregates:
      - { match: web.*.*, every: 1m, outputs: { sum: all.$2 }, keep_inputs: false }
      - { match: db.*, every: 1m, wait: 45s, outputs: { min: low, max: high } }
      - { match: empty*, every: 1m, outputs: { sum: $1 }, keep_inputs: false }";
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    let path = file.path().to_str().unwrap();

    assert_output(
        &["route", "web.a.ok", "-t", path],
        "",
        "web.a.ok is aggregated
INPUT    on a: `sum all.$2 of web.*.* every 1m`
         writes the sum as all.ok, 1m 30s after each bucket ends, with the timestamp of its start
REPLACED on a: only the results are forwarded, because `keep_inputs` is false

the result all.ok of a reaches the database
  a  over link g to  g:2003
",
    );
    assert_output(
        &["route", "-", "-t", path],
        "web.a.ok\nweb.a.debug\ndb.a\nempty\nother\n",
        "web.a.ok\taggregated\ta\t\t\tall.ok\n\
         web.a.debug\tdropped\ta\t\t\tall.debug\n\
         db.a\tarrives\tg:2003\ta/g\t\tlow,high\n\
         empty\trefused\ta\t\t\t\n\
         other\tarrives\tg:2003\ta/g\n",
    );
}

#[test]
fn a_route_shows_where_a_metric_is_stuck() {
    let (code, stdout, _) = run_topology_command(&["route", "cpu", "-t", "smallest.yaml"], "");
    let last_line =
        "WAITS    in /queue/graphite of eu: no link forwards it, and no node in this topology consumes it\n";
    assert!(code == Some(0) && stdout.ends_with(last_line), "{stdout}");
}

#[test]
fn names_on_standard_input_get_one_result_per_line() {
    assert_output(
        &["route", "-", "--from", "us-east-1", "-t", "world.yaml"],
        "world.cpu 1 1700000000\n\nus.cpu\na\u{7}b\n",
        "world.cpu\tarrives\tgraphite.eu.example.net:2003\tus-east-1/world\n\
         us.cpu\tarrives\tgraphite.us.example.net:2003\tus-east-1/us\n\
         a\\u{7}b\trefused\t\t\n",
    );
}

#[test]
fn an_invalid_name_queue_or_agent_is_an_error_with_a_remedy() {
    let error = |arguments: &[&str]| {
        let (code, _, error) =
            run_topology_command(&[&["route", "-t", "world.yaml"], arguments].concat(), "");
        (code.unwrap(), error)
    };

    let remedy = "is not a valid metric name; use a name without whitespace or control characters\n";
    assert_eq!(error(&["a b"]), (1, format!("packetboat: `a b` {remedy}")));

    let expected = "packetboat: unknown queue `/queue/x`; agents only accept metrics for /queue/graphite\n";
    assert_eq!(error(&["a", "--queue", "/queue/x"]), (1, expected.to_owned()));

    let expected = "world.yaml: the topology has no agent called `eu`; it defines `us-east-1`, `us-east-2`, `eu-central`, `ap-south`\n";
    assert_eq!(error(&["a", "--from", "eu"]), (78, expected.to_owned()));
}

#[test]
fn a_plan_lists_the_effects_of_a_change() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = ["eu", "us"].map(|to| {
        let file = dir.path().join(to);
        let text = format!("mesh: m\nbrokers: {{ {to}: {{ urls: [stomp://mq] }} }}\nagents: {{ edge: {{ forward: {{ to: {to} }} }} }}");
        std::fs::write(&file, text).unwrap();
        file.display().to_string()
    });

    assert_output(
        &["plan", &old, &new],
        "",
        "reroute  edge  metrics: now to us, previously to eu
reroute  edge  the backlog of `eu` moves to `us`
reload   edge  systemctl reload packetboat@edge
",
    );
    assert_output(&["plan", &old, &old], "", "no node is affected\n");
}

#[test]
fn flows_are_a_table_or_csv() {
    assert_output(
        &["flows", "-t", "direct.yaml"],
        "",
        "FROM  TO                    PORT      FOR
edge  graphite.example.net  2003/tcp  edge -> Graphite (link graphite)
",
    );
    assert_output(
        &["flows", "-t", "direct.yaml", "--format", "csv"],
        "",
        "from,from_host,to,to_host,port,protocol,purpose
edge,,Graphite,graphite.example.net,2003,tcp,link graphite
",
    );
}

/// A mesh in which Prometheus can reach only `eu` without help.
const SCRAPE_TOPOLOGY: &str = "mesh: m
agents:
  eu: { host: eu, region: west, open: true, listen: { stomp: 0.0.0.0:1, http: 0.0.0.0:2 }, collect: dmz }
  dmz: { host: dmz, open: true, listen: { stomp: 0.0.0.0:1, http: 127.0.0.1:2 } }
consumers:
  c: { from: eu, graphite: [g], open: true, listen: { http: 0.0.0.0:3 } }";

/// Runs `targets`. Returns the exit code, each target as `node url`, and standard error.
fn run_targets_command(arguments: &[&str]) -> (Option<i32>, Vec<String>, String) {
    let (code, list, notes) =
        run_topology_command(&[&["targets", "-t", "/dev/stdin"], arguments].concat(), SCRAPE_TOPOLOGY);
    let list: Vec<serde_json::Value> = serde_json::from_str(&list).unwrap_or_default();
    let targets = list.iter().map(|group| {
        let parts =
            [&group["labels"]["packetboat_node"], &group["labels"]["__scheme__"], &group["targets"][0]];
        let [node, scheme, address] = parts.map(|part| part.as_str().unwrap());
        format!("{node} {scheme}://{address}")
    });
    (code, targets.collect(), notes)
}

#[test]
fn targets_reports_which_nodes_prometheus_cannot_reach() {
    let notes = "skipped `dmz`: it listens on loopback only; bind it to 0.0.0.0, or use --on if Prometheus runs on its \
                 host. The metrics of `eu` show its backlog and whether it is reporting\n\
                 skipped `c`: it has no `host`; add one, or use --url\n";
    assert_eq!(run_targets_command(&[]), (Some(0), vec!["eu http://eu:2".to_owned()], notes.to_owned()));

    let (_, list, notes) =
        run_targets_command(&["--on", "dmz", "--except", "eu", "--url", "c=c1:3", "--url", "c=https://c2:4"]);
    assert_eq!(list, ["dmz http://127.0.0.1:2", "c http://c1:3", "c https://c2:4"], "{notes}");

    for (arguments, code, error) in [
        (["--except", "ue"], 78, "`ue`"),
        (["--url", "c=eu:2"], 1, "`eu` and `c` have the same address, eu:2"),
        (["--url", "c=c1:0"], 2, "`0` is not a valid port"),
        (["--except", "eu"], 1, "no node is reachable"),
    ] {
        let (exit_code, list, stderr) = run_targets_command(&arguments);
        assert_eq!(exit_code, Some(code), "{stderr}");
        assert!(list.is_empty(), "{list:?}");
        assert!(stderr.contains(error), "{stderr}");
    }
}

#[test]
fn targets_replaces_its_file_atomically() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("targets.json");
    std::fs::write(&file, "old").unwrap();
    let reader = std::fs::File::open(&file).unwrap();

    assert_eq!(run_targets_command(&["-o", file.to_str().unwrap(), "--except", "eu"]).0, Some(1));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "old");

    assert_eq!(run_targets_command(&["-o", file.to_str().unwrap()]).0, Some(0));
    assert!(std::fs::read_to_string(&file).unwrap().contains("eu:2"));
    assert_eq!(std::io::read_to_string(reader).unwrap(), "old");
    assert_eq!(dir.path().read_dir().unwrap().count(), 1);
}

#[test]
fn init_replaces_only_the_packaged_example_without_force() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("my topology.yaml");
    let read = |suffix: &str| std::fs::read_to_string(format!("{}{suffix}", file.display())).unwrap();
    let init =
        |flags: &[&str]| run_topology_command(&[&["init", "-o", file.to_str().unwrap()], flags].concat(), "");
    let packaged_example = include_str!("../../../deploy/topology.yaml");
    std::fs::write(&file, packaged_example).unwrap();

    let (code, stdout, error) = init(&["--to", "stomp://localhost", "--consumer", "g"]);
    assert_eq!((code, &*read(".example")), (Some(0), packaged_example), "{error}");
    assert!(
        stdout.contains(&format!("\n  packetboat agent edge -t '{}' & packetboat consumer", file.display())),
        "{stdout}"
    );
    assert!(
        stdout.ends_with("\n  packetboat emit --to 127.0.0.1:61623 hello 1\n  packetboat status\n"),
        "{stdout}"
    );
    assert!(
        run_topology_command(&["check", file.to_str().unwrap()], "")
            .1
            .ends_with("1 broker, 1 agent, 1 consumer\n")
    );

    let first_topology = read("");
    let (code, _, error) = init(&["--to", "g"]);
    assert!(code == Some(1) && error.contains("--force") && read("") == first_topology, "{error}");

    for upstream in ["g", "h"] {
        assert_eq!(init(&["--to", upstream, "--force"]).0, Some(0));
    }
    assert_eq!(read(".old"), first_topology);
    assert!(read(".old2").contains("graphite://g:2003") && read("").contains("graphite://h:2003"));
}

#[test]
fn init_names_the_flag_that_is_missing_or_does_not_fit() {
    for (flags, remedy) in [
        (&[][..], "--to graphite://"),
        (&["--to", "g", "--login", "me"], "remove --login"),
        (&["--to", "g", "--consumer", "g"], "remove --consumer"),
        (&["--to", "stomp://mq", "--agent", "mq"], "`mq`"),
    ] {
        let (code, text, error) = run_topology_command(&[&["init", "-o", "-"], flags].concat(), "");
        assert!(code == Some(1) && text.is_empty() && error.contains(remedy), "{flags:?}: {error}");
    }
}

#[test]
fn the_kubernetes_topology_is_valid() {
    let (code, _, error) = run_topology_command(&["check", "../../deploy/kubernetes/topology.yaml"], "");
    assert_eq!(code, Some(0), "{error}");
}

#[test]
fn init_writes_a_whole_deployment_and_says_what_it_opened() {
    let dir = tempfile::tempdir().unwrap();
    let flags = "--site us.example.net --dmz web=dmz.example.net --to stomp+tls://mq.example.net --consumer g.example.net";
    let file = dir.path().join("topology.yaml").display().to_string();
    let mut arguments = vec!["init", "-o", &file];
    arguments.extend(flags.split(' '));

    let (code, stdout, stderr) = run_topology_command(&arguments, "");
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stdout.contains("of us, web: port 2003 (Graphite plaintext, TCP and UDP)."), "{stdout}");
    assert_output(
        &["check", &file],
        "",
        &format!("{file}: mesh metrics is valid: 1 broker, 2 agents, 1 consumer\n"),
    );

    arguments.push("--open");
    assert_eq!(run_topology_command(&arguments, "").0, Some(2));
}

#[test]
fn a_plan_accepts_an_invalid_current_file_but_not_a_missing_one() {
    let dir = tempfile::tempdir().unwrap();
    let broken = dir.path().join("broken.yaml").display().to_string();
    assert_eq!(run_topology_command(&["plan", &broken, "smallest.yaml"], "").0, Some(78));

    std::fs::write(&broken, "mesh: [").unwrap();
    let (code, stdout, stderr) = run_topology_command(&["plan", &broken, "smallest.yaml"], "");
    assert_eq!(code, Some(0), "{stderr}");
    assert!(stderr.contains("cannot be read as YAML"), "{stderr}");
    assert!(
        stdout.contains("are unknown") && stdout.ends_with("systemctl restart packetboat@edge\n"),
        "{stdout}"
    );

    assert_eq!(run_topology_command(&["plan", "smallest.yaml", &broken], "").0, Some(78));
}
