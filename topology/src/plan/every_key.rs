//! Changes each topology key in isolation and checks the plan output. A new key fails these tests until a row is added
//! for it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::plan_changes;
use crate::check::{ConfigValueType, TOP_LEVEL_KEYS};
use crate::{Mesh, Topology, yaml};

const BASE_TOPOLOGY: &str = "mesh: m
queues: { /queue/b: { max_size: 1GiB }, /queue/c: {} }
brokers:
  mq:
    urls: [stomp+tls://mq]
    login: l
    passcode_file: /p
    tls: &tls { ca: /ca, cert: /c, key: /k }
    management: { urls: 'https://mq', login: l, passcode_file: /p, tls: *tls }
  other: { urls: [stomp://other] }
  safe: { urls: [stomp://safe], acks: end-to-end }
  to-q: { urls: [stomp://q] }
  to-v: { urls: [stomp://v] }
  to-d: { urls: [stomp://d] }
agents:
  a:
    host: a
    open: true
    serve: true
    listen: { stomp: 0.0.0.0:1, stomp+tls: 0.0.0.0:2, graphite: 0.0.0.0:3, graphite+tls: 0.0.0.0:4, post: 0.0.0.0:5,
              post+tls: 0.0.0.0:6, unix: /s, http: 0.0.0.0:7, https: 0.0.0.0:8, remote_write: 0.0.0.0:10,
              remote_write+tls: 0.0.0.0:11, pickle: 0.0.0.0:12, otlp: [0.0.0.0:13, 0.0.0.0:14], otlp+tls: 0.0.0.0:15 }
    tls: { ca: /ca, cert: /c, key: /k, client_ca: /ca }
    spool: { max_size: 8GiB }
    users:
      u: { passcode_hash_file: /h, certificate: u, send: /queue/b, subscribe: /queue/b }
      v: { passcode_hash: '$argon2id$v=19$m=19456,t=2,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY' }
      n: { passcode_hash_file: /h, role: node, node: x }
      y: { passcode_hash_file: /h }
      of-x: { passcode_hash_file: /h, subscribe: /queue/b, role: node, node: x }
      of-y: { passcode_hash_file: /h, subscribe: /queue/b, role: node, node: y }
    forward:
      - { to: mq, login: l, passcode_file: /p, tls: *tls, max_size: 2GiB, hold: { for: 1d }, fresh_first: true }
      - { name: g, to: 'graphite://g', graphite_web: &web { url: 'https://w', login: l, passcode_file: /p, tls: *tls } }
      - { name: p, to: 'prometheus+https://p' }
    poll:
      - { munin: m }
      - { prometheus: 'https://e', login: l, passcode_file: /p, tls: *tls }
  b:
    host: b
    collect: { from: mq, login: l, passcode_file: /p, tls: *tls, fresh_first: true }
  w:
    host: w
    forward: { name: p, to: 'prometheus+https://p', proxy: &proxy { url: 'http://proxy:3128', login: l, passcode_file: /p } }
    collect: { from: to-v, proxy: *proxy }
  t: { host: t, aggregates: [{ match: a.*, every: 1m, outputs: { sum: b, max: c } }] }
  e: { host: e, serve: true, collect: { from: mq, shared_storage: true }, forward: { name: g, to: 'graphite://g' } }
  r: { host: r, rules: [{ keep: a }, { drop: b }, { rename: c, to: d }, { rename: regex e, to: f }, { clean: g }, { sort_tags: h }, { tag: i, with: { j: k } }, { untag: l, names: m }], forward: { graphite: { ring: [a:1:a, a:2:b, b:1:c], replicas: 2 } } }
  s: { host: s, forward: [{ name: g, to: 'graphite://g', match: regex ^a+ }, { name: h, to: ['graphite://h', 'graphite://i'] }] }
consumers:
  q: { from: to-q, rules: [{ keep: a }, { drop: b }, { rename: c, to: d }], graphite: { ring: [a:1:a, a:2:b, b:1:c], replicas: 2 }, spool: { max_size: 8GiB }, hold: { for: 1d } }
  c:
    graphite_web: *web
    host: c
    from: mq
    graphite: [g]
    shared_storage: true
    login: l
    passcode_file: /p
    open: true
    listen: { http: 0.0.0.0:1, https: 0.0.0.0:2 }
    tls: { ca: /ca, cert: /c, key: /k, client_ca: /ca }
  x: { from: a, queue: /queue/b, graphite: g, login: of-x, passcode_file: /p }
  y: { from: a, queue: /queue/b, graphite: g, login: of-y, passcode_file: /p }
  v: { host: v, from: to-v, proxy: *proxy, to: { url: 'prometheus+https://p', proxy: *proxy } }
  d: { from: to-d, to: { url: 'prometheus+https://p', login: l, passcode_file: /p, tls: *tls } }
";

/// Each row contains a key, its new value, and the prefix of an expected plan line. `~` removes the key. `nothing`
/// marks a value that leaves the model unchanged, because it only permits other settings or repeats a default.
const CHANGES: &str = "
mesh | n | Note (all): the mesh is now `n`
queue | /queue/new | Refuse (all): agents reject STOMP clients that still send to /queue/graphite
queues./queue/c | ~ | Orphan a: no link will send the backlog of `mq:/queue/c`
queues./queue/b.max_size | 64MiB | Refuse a: `g:/queue/b` applies backpressure beyond 64.0 MiB
queues./queue/b.when_full | drop_oldest | Drop a: `subscribers:/queue/b` drops its oldest metrics beyond 1.0 GiB
agents.r.rules.0.keep | x | Note r: no longer has the rule `keep a`
agents.r.rules.1.drop | x | Filter r: has the new rule `drop x`
agents.r.rules.2.rename | x | Note r: has the new rule `rename x to d`
agents.r.rules.2.to | x | Note r: has the new rule `rename c to x`
agents.r.rules.1.unless | x | Filter r: has the new rule `drop b unless x`
agents.r.rules.2.merge | true | Note r: has the new rule `rename c to d and merge`
agents.r.rules.3.times | all | Note r: has the new rule `rename regex e to f everywhere`
agents.r.rules.4.{clean,allow} | a/ | Note r: has the new rule `clean
agents.r.rules.5.sort_tags | x | Note r: has the new rule `sort_tags x`
agents.r.rules.6.tag | x | Note r: has the new rule `tag x with j=k`
agents.r.rules.6.with.j | x | Note r: has the new rule `tag i with j=x`
agents.r.rules.7.{untag,names} | x | Note r: has the new rule `untag
agents.r.forward.rules | [{ drop: x }] | Filter r: `graphite` has the new rule `drop x`
agents.r.forward.graphite.hash_as | [{ rename: x, to: y }] | Note r: changes its ring
consumers.q.graphite.hash_as | [{ rename: x, to: y }] | Note q: changes its ring
agents.s.forward.0.copy | true | Reroute s: `regex ^a+`
agents.s.forward.1.spread | by_name | Note s: `h` sends some metrics to a different Graphite server
agents.t.aggregates.0.{match,unless} | a.x | Note t: changes the aggregate `sum b, max c of a.* every 1m` to
agents.t.aggregates.0.outputs.{sum,count,min,max,avg,range,stddev,variance,last} | x | Note t: changes the aggregate
agents.t.aggregates.0.queue | /queue/b | Note t: changes the aggregate
agents.t.aggregates.0.every | 5m | Note t: changes the aggregate
agents.t.aggregates.0.wait | 0s | Note t: writes its 1m buckets 0s after their end instead of 1m 30s
agents.t.aggregates.0.timestamp | end | Note t: the results of `sum b, max c of a.* every 1m` move from the start to the end
agents.t.aggregates.0.keep_inputs | false | Filter t: stops forwarding inputs that match `a.*`
agents.t.aggregate_memory | 16MiB | Note t: its aggregates may use 16.0 MiB of memory instead of 64.0 MiB
agents.a.listen.udp | false | Refuse a: no longer accepts UDP
agents.r.forward.graphite.ring | [a:1:a, b:1:c] | Note r: changes its ring
agents.r.forward.graphite.relay | carbon-c-relay | Note r: changes its ring
agents.r.forward.graphite.replicas | 1 | Note r: changes its ring
agents.r.forward.graphite.hash | fnv1a_ch | Note r: changes its ring
agents.r.forward.graphite.diverse_replicas | false | Note r: changes its ring
consumers.q.rules.0.keep | x | Note q: no longer has the rule `keep a`
consumers.q.rules.1.drop | x | Filter q: has the new rule `drop x`
consumers.q.rules.2.rename | x | Note q: has the new rule `rename x to d`
consumers.q.rules.2.to | x | Note q: has the new rule `rename c to x`
consumers.q.graphite.ring | [a:1:a, b:1:c] | Note q: changes its ring
consumers.q.graphite.relay | carbon-c-relay | Note q: changes its ring
consumers.q.graphite.replicas | 1 | Note q: changes its ring
consumers.q.graphite.hash | fnv1a_ch | Note q: changes its ring
consumers.q.graphite.diverse_replicas | false | Note q: changes its ring
consumers.q.spool.dir | /new | Restart q: spool.dir changed: systemctl restart packetboat-consumer@q
consumers.q.spool.max_size | 64MiB | Refuse q:
consumers.q.spool.when_full | drop_oldest | Drop q:
consumers.q.spool.commit_interval | 1s | Reload q: systemctl reload packetboat-consumer@q
consumers.q.hold.for | 90m | Drop q:
consumers.q.hold.max_size | 1GiB | Drop q:
agents.a.spool.max_size | 3GiB | Drop a: its spool deletes the held metrics that do not fit into 3.0 GiB
self_metrics | off | Note (all): carbon.packetboat.* is no longer sent
brokers.mq.urls | [stomp+tls://new] | Orphan mq: no node uses vhost / of mq:61614 any more
brokers.mq.urls | [stomp+tls://mq, stomp+tls://mq2] | Note (all): brokers.mq: a RabbitMQ cluster may lose
brokers.mq.urls | ['stomp+tls://mq:9'] | Note a: the firewall must allow it to reach mq:9
brokers.mq.vhost | v | Orphan mq: no node uses vhost / of mq:61614 any more
brokers.mq.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload e
brokers.mq.acks | end-to-end | Note mq: its users need access to the reply queues
brokers.safe.verify_senders | true | Note safe: verifies senders
agents.t.prefixes | a. | Refuse t: accepts only a.*
brokers.mq.external | true | Reload e
brokers.mq.prefer_first | true | Reload e
brokers.mq.headers.{send,subscribe} | { x-queue-type: quorum } | Refuse mq: RabbitMQ rejects `headers`
brokers.mq.management.urls | https://new | Reload (all)
brokers.mq.management.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload (all)
agents.a.region | r | Note (all): the Prometheus scrape targets change
agents.a.host | new | Orphan a: its host changes from a to new. If that is another machine, its backlog stays in /var/lib/packetboat/a on a
agents.b.host | ~ | Note b: its host changes from b to none
agents.b.open | true | nothing
agents.e.serve | false | Refuse e: rejects subscribers
agents.a.listen.{stomp,stomp+tls,graphite,graphite+tls,post,post+tls,http,https} | 0.0.0.0:9 | Refuse a: clients of
agents.a.listen.{remote_write,remote_write+tls,pickle,otlp,otlp+tls} | 0.0.0.0:9 | Refuse a: clients of
agents.a.otlp_names | unchanged | Note a: writes its OTLP metrics to different series
agents.a.otlp_promote_resource_attributes | [host.name] | Note a: writes its OTLP metrics to different series
agents.a.otlp_deltas | pass | Reload a
agents.a.expected_senders.{stopped,old_timestamps,future_timestamps,new_series} | 192.0.2.7 | Reload a
agents.a.listen.unix | ~ | Refuse a: clients of `unix` at /s must use a different address
agents.b.listen | { unix: /s } | Restart b
agents.a.tls.{ca,cert,key} | /x | Reload a
agents.a.tls.client_ca | /x | Refuse a: only accepts client certificates signed by /x
agents.a.limits.{connections,connections_per_client} | 100 | Refuse a: accepts at most 100 connections
agents.a.limits.lines_per_second | 100 | Refuse a: throttles clients that send more than 100 lines
agents.a.limits.series_per_client | 100 | Refuse a: rejects new series from clients that have 100 series
agents.a.users | ~ | Note a: no longer has `users`
agents.b.users | { u: { passcode_hash_file: /h } } | Refuse b: rejects STOMP, POST, remote write and OTLP clients without a login
agents.a.users.u | ~ | Refuse a: the user `u` is removed
agents.a.users.u.passcode_hash_file | /x | Refuse a: the user `u` may be unable to log in with its old passcode
agents.a.users.v.passcode_hash | '$argon2id$v=19$m=19456,t=3,p=1$+WdbgcQDQ05b8fhGv0Kevw$HCJ4hBDcqCjCxP25sJhJ2DnaBPeSrS4gMqfPiqetpuY' | Refuse a: the user `v`
agents.a.users.u.certificate | x | Refuse a: the user `u` can no longer log in with the certificate for u
agents.a.users.u.{send,subscribe} | /queue/c | Refuse a: the user `u` may no longer s
agents.a.users.u.prefixes | web. | Refuse a: the user `u` may send only web.*
agents.a.users.y.role | node | Reload a
agents.a.users.n.node | y | Reload a
agents.a.spool.dir | /x | Orphan a: its backlog stays in /var/lib/packetboat/a
agents.a.spool.max_size | 3GiB | Refuse a: its spool applies backpressure beyond 3.0 GiB
agents.a.spool.max_size | ~ | Refuse a: its spool applies backpressure beyond its default limit
agents.a.spool.when_full | drop_oldest | Drop a: its spool drops its oldest metrics beyond 8.0 GiB
agents.a.spool.commit_interval | 1s | Reload a
agents.a.forward.1.to | graphite://h | Reroute a: metrics of /queue/graphite: now to mq and h:2003
agents.a.forward.1.name | h | Reroute a: the backlog of `g` moves to `h`
agents.a.forward.1 | { name: h, to: 'graphite://g', max_age: 1h } | Drop a: `h` drops metrics queued for more than 1h
agents.a.forward.1.match | web.** | Reroute a: `web.**`
agents.a.forward.0.queue | /queue/b | Orphan a: no link will send the backlog of `mq`
agents.a.forward.0.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload a
agents.a.forward.0.prefer_first | true | Reload a
agents.a.forward.0.encoding | zstd | Note a: `mq` sends compressed
agents.a.forward.0.encoding | columnar | Note a: `mq` sends compressed
agents.a.forward.0.max_size | 100MB | Drop a: `mq` drops its oldest metrics beyond 95.4 MiB
agents.a.forward.0.when_full | drop_oldest | nothing
agents.a.forward.0.max_age | 7d | Drop a: `mq` drops metrics queued for more than 7d
agents.a.forward.0.max_rate | 5/s | Note a: `mq` transfers at most 5 metrics per second
agents.a.forward.0.max_bandwidth | 600kbit/s | Note a: `mq` limits its catch-up to 600 kbit/s
agents.a.forward.0.fresh_first | false | Note a: `mq` queues fresh metrics
agents.a.forward.0.hold | ~ | Drop a: `mq` deletes held metrics after 6h
agents.a.forward.0.hold | off | Drop a: `mq` deletes the metrics held for replay
agents.a.forward.0.hold.for | 90m | Drop a: `mq` deletes held metrics after 90m
agents.a.forward.0.hold.max_size | 1GiB | Drop a: `mq` deletes held metrics beyond 1.0 GiB
agents.a.forward.1.connections | 9 | Reload a
agents.a.forward.1.confirm | kernel | Note a: `g` uses a weaker acknowledgement
agents.a.forward.1.replay_window | 20m | Reload a
agents.a.forward.1.graphite_web.url | https://new | Note a: the firewall must allow it to reach new:443
agents.a.forward.1.graphite_web.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload a
agents.a.forward.1.graphite_web.{prefix,instances} | other | Reload a
agents.a.forward.2.headers | { X-Scope-OrgID: x } | Note a: `p` changes its `headers`
agents.a.forward.2.labels | 'servers.{host}.{name}' | Note a: `p` changes its `labels`
agents.e.collect.from | other | Reroute other
agents.b.collect.queue | /queue/b | Reroute mq
agents.b.collect.name | x | Reload b
agents.b.collect.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload b
agents.b.collect.prefer_first | true | Reload b
agents.b.collect.fresh_first | false | Note b: `mq` queues fresh metrics
agents.b.collect.max_rate | 5/s | Note b: `mq` transfers at most 5 metrics
agents.a.poll.0.munin | n | Note a: the metrics of the munin-node m:4949 stop
agents.a.poll.0.rate | true | Note a: the metrics of the munin-node m:4949 get different names or units
agents.a.poll.0.name | 'x.{host}.{plugin}.{field}' | Note a: the metrics of the munin-node m:4949 get different names
agents.a.poll.0.every | 5m | Note a: the metrics of the munin-node m:4949 are polled less often
agents.a.poll.1.prometheus | https://f | Note a: the metrics of the exporter https://e:443/metrics stop
agents.a.poll.1.job | j | Note a: the metrics of the exporter https://e:443/metrics get different names
agents.a.poll.1.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload a
consumers.c.host | new | Note c: its host changes from c to new. If that is another machine, stop packetboat-consumer@c
consumers.d.{open,shared_storage} | true | nothing
agents.b.collect.shared_storage | true | nothing
consumers.d.from | other | Reroute other
consumers.c.queue | /queue/b | Reroute mq
consumers.c.graphite | h | Move c: Graphite moves from g:2003 to h:2003
consumers.c.spread | by_name | Reload c
consumers.c.connections | 9 | Reload c
consumers.c.confirm | kernel | Note c: uses a weaker acknowledgement
consumers.c.replay_window | 20m | Reload c
consumers.c.graphite_web.url | https://new | Note c: the firewall must allow it to reach new:443
consumers.c.graphite_web.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload c
consumers.c.graphite_web.{prefix,instances} | other | Reload c
consumers.c.fresh_first | false | Note c: queues fresh metrics
consumers.c.max_rate | 5/s | Note c: transfers at most 5 metrics
consumers.c.prefer_first | true | Reload c
consumers.c.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload c
consumers.c.tls.client_ca | ~ | Note c: no longer requests client certificates
consumers.c.listen.{http,https} | 0.0.0.0:9 | Note c: other hosts can reach
agents.w.{forward.proxy.url,collect.proxy.url} | socks5://new:1080 | Note w: the firewall must allow it to reach new:1080
agents.w.forward.proxy.{login,passcode_file} | /x | Reload w
agents.w.collect.proxy.{login,passcode_file} | /x | Reload w
consumers.v.{proxy.url,to.proxy.url} | socks5://new:1080 | Note v: the firewall must allow it to reach new:1080
consumers.v.{proxy.login,proxy.passcode_file,to.proxy.login,to.proxy.passcode_file} | /x | Reload v
consumers.d.to.url | prometheus+https://q | Reroute d
consumers.d.to.url | prometheus+https://p/other | Reload d
consumers.d.to.{login,passcode_file,tls.ca,tls.cert,tls.key} | /x | Reload d
consumers.d.to.headers | { X-Scope-OrgID: x } | Note d: changes its `headers`
consumers.d.to.labels | 'servers.{host}.{name}' | Note d: changes its `labels`
";

/// A change to one key, and the plan line that it must produce.
struct ConfigKeyChangeCase {
    path: String,
    value: &'static str,
    expected: &'static str,
}

/// Each row of [`CHANGES`], once for each key in its braces.
fn key_changes() -> Vec<ConfigKeyChangeCase> {
    let mut rows = Vec::new();
    for row in CHANGES.trim().lines() {
        let [keys, value, expected] = row.split(" | ").collect::<Vec<_>>()[..] else {
            panic!("{row}")
        };
        let (prefix, suffixes) = keys.trim_end_matches('}').split_once('{').unwrap_or((keys, ""));
        for suffix in suffixes.split(',') {
            rows.push(ConfigKeyChangeCase { path: format!("{prefix}{suffix}"), value, expected });
        }
    }
    rows
}

/// [`BASE_TOPOLOGY`], with its keys in the order in which [`topology_with_change`] writes them.
fn base_mesh() -> Mesh {
    Topology::parse(&topology_with_change("mesh", "m")).unwrap_or_else(|errors| panic!("{errors}"))
}

fn topology_with_change(path: &str, value: &str) -> String {
    let mut root = yaml::to_json(BASE_TOPOLOGY);
    let (parent_path, key) = path.rsplit_once('.').unwrap_or(("", path));
    let parent = parent_path.split_terminator('.').fold(&mut root, child_mut);

    match yaml::to_json(value) {
        Value::Null => {
            parent.as_object_mut().unwrap().remove(key).unwrap();
        }
        value => *child_mut(parent, key) = value,
    }
    root.to_string()
}

fn child_mut<'v>(parent: &'v mut Value, key: &str) -> &'v mut Value {
    match key.parse::<usize>() {
        Ok(index) => &mut parent[index],
        Err(_) => &mut parent[key],
    }
}

#[test]
fn the_plan_reports_the_effect_of_each_key() {
    let old = base_mesh();
    let mut failures = Vec::new();

    for ConfigKeyChangeCase { path, value, expected } in key_changes() {
        let new = match Topology::parse(&topology_with_change(&path, value)) {
            Ok(new) => new,
            Err(errors) => {
                failures.push(format!("{path}: {errors}"));
                continue;
            }
        };

        let lines: Vec<_> = plan_changes(&old, &new)
            .iter()
            .map(|change| format!("{:?} {}: {}", change.effect, change.node, change.description))
            .collect();

        let is_correct = match expected {
            "nothing" => old == new && lines.is_empty(),
            _ => lines.iter().any(|line| line.starts_with(expected)) && !plan_changes(&new, &old).is_empty(),
        };
        if !is_correct {
            failures.push(format!("{path}: no `{expected}` in {lines:?}"));
        }
    }

    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn looser_limits_drop_nothing() {
    let loose_mesh = base_mesh();
    let is_limit = |row: &ConfigKeyChangeCase| row.expected.starts_with("Drop");

    for ConfigKeyChangeCase { path, value, .. } in key_changes().into_iter().filter(is_limit) {
        let strict_mesh = Topology::parse(&topology_with_change(&path, value)).unwrap();
        let changes = plan_changes(&strict_mesh, &loose_mesh);
        assert!(
            changes
                .iter()
                .all(|change| change.effect != super::TopologyChangeEffect::Drop),
            "{path}: {changes:?}"
        );
    }
}

/// Collects the paths of all leaf keys below `shape`. `*` stands for a name.
fn collect_leaf_paths(shape: ConfigValueType, path: &str, leaf_paths: &mut BTreeSet<String>) {
    // All rule lists use the same keys as agent rules.
    let is_rule_list = path.ends_with(".rules.") || path.ends_with(".hash_as.");
    if is_rule_list && path != "agents.*.rules." {
        leaf_paths.insert(path.to_owned());
        return;
    }

    match shape {
        ConfigValueType::Map(keys) => {
            for key in keys {
                collect_leaf_paths(key.shape, &format!("{path}{}.", key.name), leaf_paths);
            }
        }
        ConfigValueType::NameMap(&map @ ConfigValueType::Map(_)) => {
            collect_leaf_paths(map, &format!("{path}*."), leaf_paths)
        }
        ConfigValueType::List(&item) => collect_leaf_paths(item, path, leaf_paths),
        ConfigValueType::AnyOf(shapes) => {
            for &shape in shapes {
                collect_leaf_paths(shape, path, leaf_paths);
            }
        }
        _ => {
            leaf_paths.insert(path.to_owned());
        }
    }
}

/// Whether `row` changes the key at `leaf_path`. List indices are ignored.
fn is_row_for_key(row: &ConfigKeyChangeCase, leaf_path: &str) -> bool {
    let mut parts = row.path.split('.').filter(|part| part.parse::<usize>().is_err());
    leaf_path
        .split_terminator('.')
        .all(|key| parts.next().is_some_and(|part| key == "*" || key == part))
}

#[test]
fn each_key_has_a_row() {
    let rows = key_changes();
    let mut untested_keys = BTreeSet::new();
    collect_leaf_paths(ConfigValueType::Map(TOP_LEVEL_KEYS), "", &mut untested_keys);

    untested_keys.retain(|key| !rows.iter().any(|row| is_row_for_key(row, key)));

    assert_eq!(untested_keys, BTreeSet::new());
}
