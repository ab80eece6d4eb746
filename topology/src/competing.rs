//! Checks the requirements of competing consumers: nodes that read the same queue.
//!
//! Behind a broker, each consumer sees only some of a site's messages, so without end-to-end acknowledgements
//! they query each other's `/marks.json` to compute the watermark. They also write a site's samples out of order, which
//! Prometheus rejects by default.

use std::collections::HashSet;
use std::net::SocketAddr;

use crate::Fault;
use crate::model::{Acks, Feeds, Machine, Mesh, Node, Protocol};
use crate::remote_write_paths::RemoteWritePaths;

/// The node pairs in which the first node queries the second for its watermarks.
pub(crate) fn asking_pairs(mesh: &Mesh) -> Vec<(Node<'_>, Node<'_>)> {
    let mut pairs = Vec::new();
    for (from, readers) in Feeds::of(mesh).competing() {
        if mesh.brokers.iter().any(|broker| broker.name == from && broker.acks != Some(Acks::EndToEnd)) {
            pairs.extend(readers.iter().flat_map(|&asker| readers.iter().map(move |&asked| (asker, asked))));
        }
    }
    let mut seen = HashSet::new();
    pairs.retain(|(asker, asked)| asker.name != asked.name && seen.insert((asker.name, asked.name)));
    pairs
}

/// The listener at which `asker` reaches `asked`, or the fix if there is none.
pub(crate) fn listener(asker: Node<'_>, asked: Node<'_>) -> Result<SocketAddr, String> {
    let is_local = Machine::of(asker.host) == Machine::of(asked.host);
    let is_reachable = |address: &SocketAddr| {
        let ip = address.ip().to_canonical();
        is_local || !ip.is_loopback() && (Machine::of(asked.host) != Machine::Unnamed || !ip.is_unspecified())
    };
    let [http, https] = [asked.listen.plain(Protocol::Pages), asked.listen.tls(Protocol::Pages)]
        .map(|it| it.filter(is_reachable));
    let lacks_certificate =
        asked.tls.is_some_and(|tls| tls.client_ca.is_some()) && asker.client_tls().identity.is_none();
    match (http, https) {
        (None, Some(_)) if lacks_certificate => Err(format!("give `{}` a `tls.cert` and a `tls.key`", asker.name)),
        _ => http.or(https).ok_or_else(|| "give it a `host`, and a `listen.http` or `listen.https` that the other host can reach, such as 0.0.0.0:9614".to_owned()),
    }
}

pub(crate) fn warnings(mesh: &Mesh) -> Vec<Fault> {
    let (mut faults, mut warned) = (Vec::new(), HashSet::new());
    for (asker, asked) in asking_pairs(mesh) {
        if let Err(fix) = listener(asker, asked)
            && warned.insert(asked.name)
        {
            let message = format!(
                "`{}` reads the same queue but cannot reach this node, so no site gets a watermark",
                asker.name
            );
            faults.push(Fault::of_key(asked.path(), message, fix));
        }
    }
    let write_paths = RemoteWritePaths::of(mesh);
    for (from, mut readers) in Feeds::of(mesh).competing() {
        readers.retain(|reader| write_paths.leads_to_prometheus(reader.name));
        if let [first, second, ..] = readers[..] {
            let message = format!(
                "competes for a queue on `{from}` with `{}`, so Prometheus rejects much of a backlog as out of order",
                first.name
            );
            let fix = "set `storage.tsdb.out_of_order_time_window` in Prometheus to the longest outage, such as 7d, or use one consumer. VictoriaMetrics needs neither";
            faults.push(Fault::of_key(second.path(), message, fix));
        }
    }
    faults
}

#[cfg(test)]
mod tests {
    use crate::{Mesh, Topology};

    const OPEN: &str = "open: true, listen: { http: 0.0.0.0:9614 }";

    fn mesh(first: &str, second: &str, database: &str) -> Mesh {
        let text = format!(
            "mesh: m\nbrokers: {{ mq: {{ urls: [stomp://mq] }} }}\nagents: {{ us: {{ host: us, forward: mq }} }}\nconsumers:
  c1: {{ from: mq, to: '{database}://db', {first} }}
  c2: {{ from: mq, to: '{database}://db', host: h2, {second} }}"
        );
        Topology::parse(&text).unwrap_or_else(|faults| panic!("{faults}"))
    }

    #[test]
    fn consumers_of_one_queue_must_reach_each_other() {
        let warned = |first: &str| {
            Vec::from_iter(mesh(first, OPEN, "graphite").warnings().into_iter().map(|it| it.path))
        };
        let mutual_tls = "host: h1, listen: { https: 0.0.0.0:1 }, tls: { cert: /c, key: /k, client_ca: /ca }";
        for unreachable in ["host: h1", "host: h1, listen: { http: 127.0.0.1:1 }", OPEN, mutual_tls] {
            assert_eq!(warned(unreachable), ["consumers.c1"], "{unreachable}");
        }
        assert_eq!(warned("host: h2, listen: { http: 127.0.0.1:1 }"), [""; 0]);
        let mesh = mesh(&format!("host: h1, {OPEN}"), OPEN, "graphite");
        let flows = mesh.flows().into_iter().filter(|flow| flow.purpose == "watermarks");
        assert_eq!(
            Vec::from_iter(flows.map(|it| (it.from, it.to, it.port))),
            [(Some("c1"), "c2", 9614), (Some("c2"), "c1", 9614)]
        );
        assert_eq!(mesh.warnings(), []);
    }

    #[test]
    fn two_consumers_need_an_out_of_order_window() {
        let warnings = mesh(&format!("host: h1, {OPEN}"), OPEN, "prometheus+http").warnings();
        assert!(
            matches!(&*warnings, [only] if only.fix.contains("out_of_order_time_window")),
            "{warnings:?}"
        );
    }
}
