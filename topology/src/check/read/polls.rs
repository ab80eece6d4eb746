//! Reads the `poll` of an agent: the programs that it asks for their metrics.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use super::dials::Credentials;
use super::section::{Key, Section, Shape, TEXTS};
use super::value::{Checked, Value, every};
use super::{addresses, measures, name_templates, tls};
use crate::model::{Endpoint, Exporter, HttpUrl, NameTemplate, Poll, PollTarget, write_word};

const KEYS: &[Key] = &[
    Key::new("munin", TEXTS, "The munin-nodes to ask, such as web1 or web1:4949."),
    Key::new("prometheus", TEXTS, "The exporters to scrape, such as web1:9100 or https://web1/metrics."),
    Key::new("every", Shape::Text, "The time between two questions, by default 1m."),
    Key::new(
        "name",
        Shape::Text,
        "The names of the metrics. The default for munin is servers.{host}.{category}.{plugin}.{field}. Those of exporters \
         have tags by default.",
    ),
    Key::new(
        "job",
        Shape::Text,
        "The label `job` of the exporters. With it, their series end with stale markers, as in Prometheus.",
    ),
    Key::new("rate", Shape::Flag, "Whether the counters of munin become rates per second, by default false."),
    Key::new(
        "tls",
        Shape::Map(tls::CLIENT_KEYS),
        "The CA to trust for https://, and the certificate to show.",
    ),
    Key::new("login", Shape::Text, "The login at the exporters."),
    Key::new(
        "passcode_file",
        Shape::Text,
        "A file whose first line is the passcode. Without a login, it is a bearer token. Each scrape reads it again.",
    ),
];
/// A map or a list of maps.
pub(crate) const SHAPE: Shape = Shape::AnyOf(&[Shape::Map(KEYS), Shape::List(&Shape::Map(KEYS))]);
const FIX: &str = "write { munin: [HOST] } or { prometheus: [HOST:PORT] }, or a list of such maps";
const EVERY: Duration = Duration::from_secs(60);

/// Reads one entry or a list of entries. The result has one [`Poll`] for each program.
pub(crate) fn read(at: &Value<'_>) -> Checked<Vec<Poll>> {
    let mut taken = Taken::default();
    let mut polls = every(at.zero_or_more().iter().map(|item| entry(item, &mut taken)))?.concat();
    // Only exporters that share host and port need the path in their names.
    let mut programs: HashMap<Endpoint, usize> = HashMap::new();
    for poll in &polls {
        *programs.entry(poll.target.endpoint().clone()).or_default() += 1;
    }
    for poll in &mut polls {
        if let PollTarget::Prometheus(Exporter { url, instance, .. }) = &mut poll.target
            && programs[&url.endpoint] == 1
        {
            *instance = url.endpoint.to_string();
        }
    }
    Ok(polls)
}

/// The programs so far.
#[derive(Default)]
struct Taken {
    programs: HashSet<String>,
    /// The exporters by the names of their metrics.
    names: HashMap<String, String>,
}

fn entry(at: &Value<'_>, taken: &mut Taken) -> Checked<Vec<Poll>> {
    let section = Section::open(at, KEYS)?;
    let interval = section.read("every", |at| at.parse(measures::poll_interval))?.unwrap_or(EVERY);
    let targets = match (section.get("munin"), section.get("prometheus")) {
        (Some(nodes), None) => munin(&section, nodes)?,
        (None, Some(urls)) => prometheus(&section, urls)?,
        (None, None) => return Err(at.fault("names no program to ask", FIX)),
        (Some(_), Some(at)) => {
            return Err(
                at.fault("stands beside `munin`", "give each of them an entry of its own in the list")
            );
        }
    };
    let once = |(at, target): (Value<'_>, PollTarget)| {
        let name = target.to_string();
        if taken.programs.contains(&name) {
            return Err(at.fault(format!("`{name}` is asked twice"), "remove one of the two"));
        }
        if let PollTarget::Prometheus(Exporter { url, instance, name: Some(template), .. }) = &target
            && let Some(other) = taken.names.insert(names(template, url, instance), instance.clone())
        {
            let message = format!("the metrics of `{other}` and `{instance}` would get the same names");
            return Err(at.fault(message, "add {host}, {port} or {instance} to `name`"));
        }
        taken.programs.insert(name);
        Ok(Poll { every: interval, target })
    };
    every(targets.into_iter().map(once))
}

fn munin<'c>(section: &Section<'c>, nodes: &Value<'c>) -> Checked<Vec<(Value<'c>, PollTarget)>> {
    if let Some(at) = ["job", "tls", "login", "passcode_file"].into_iter().find_map(|key| section.get(key)) {
        return Err(at.fault("has no effect on munin-nodes", "remove the key"));
    }
    let name = match section.get("name") {
        Some(at) => at.parse(name_templates::munin)?,
        None => section.at.checked(name_templates::munin(name_templates::MUNIN))?,
    };
    let rate = section.read("rate", Value::flag)?.unwrap_or(false);
    nodes.each("list the munin-nodes, such as [web1, web2]", |at| {
        Ok((at.clone(), PollTarget::Munin { node: at.parse(addresses::munin)?, name: name.clone(), rate }))
    })
}

fn prometheus<'c>(section: &Section<'c>, urls: &Value<'c>) -> Checked<Vec<(Value<'c>, PollTarget)>> {
    if let Some(at) = section.get("rate") {
        return Err(at.fault("has no effect on exporters", "remove the key, and use perSecond() in Graphite"));
    }
    let name = section.read("name", |at| at.parse(name_templates::prometheus))?;
    let job = section.read("job", Value::string)?;
    if let Some(at) = section.get("job").filter(|_| name.is_some()) {
        return Err(at.fault("has no effect beside `name`", "remove one of the two"));
    }
    let tls = section.read("tls", tls::client)?;
    let Credentials { login, passcode_file } = Credentials::read(section)?.for_http(section)?;
    let targets = urls.each("list the exporters, such as [web1:9100, web2:9100]", |at| {
        let url = at.parse(addresses::exporter)?;
        let path = if url.path == "/metrics" { "" } else { &url.path };
        let exporter = Exporter {
            instance: format!("{}{path}", url.endpoint),
            url,
            job: job.clone(),
            name: name.clone(),
            tls: tls.clone().unwrap_or_default(),
            login: login.clone(),
            passcode_file: passcode_file.clone(),
        };
        Ok((at.clone(), PollTarget::Prometheus(exporter)))
    })?;
    let is_tls = |(_, target): &(_, _)| matches!(target, PollTarget::Prometheus(it) if it.url.is_tls);
    if section.has("tls") && !targets.iter().any(is_tls) {
        let fix = "write https:// before the hosts, or remove the key";
        return Err(section.fault("tls", "has no effect on http://", fix));
    }
    Ok(targets)
}

/// The names of an exporter's metrics, with the placeholders that only the metrics fill.
fn names(template: &NameTemplate, url: &HttpUrl, instance: &str) -> String {
    let mut names = String::new();
    template.write(&url.endpoint.host, &mut names, |told, names| match told {
        "port" => write_word(&url.endpoint.port.to_string(), names),
        "instance" => write_word(instance, names),
        label => names.push_str(&format!("{{{label}}}")),
    });
    names
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::tests::{agent, check_agent};

    fn targets(poll: &str) -> Vec<String> {
        agent(&format!("poll: {poll}")).poll.iter().map(|poll| poll.target.to_string()).collect()
    }

    #[test]
    fn an_agent_asks_each_program_every_minute() {
        assert_eq!(targets("{ munin: [web1, 'web2:5000'] }"), ["web1:4949", "web2:5000"]);
        let urls =
            "[{ prometheus: ['web1:9100', 'https://web2/probe?x=1'], every: 15s }, { munin: a, every: 5m }]";
        assert_eq!(targets(urls), ["http://web1:9100/metrics", "https://web2:443/probe?x=1", "a:4949"]);
        let every = |poll| agent(&format!("poll: {poll}")).poll[0].every;
        assert_eq!([every("{ munin: a }"), every(urls)], [60, 15].map(Duration::from_secs));
        agent("listen: { http: 127.0.0.1:1 }, poll: { munin: w }");
    }

    #[test]
    fn the_address_of_a_probe_may_hold_a_url() {
        let probe = "{ prometheus: 'web1:9115/probe?target=https://shop/@eu' }";
        assert_eq!(targets(probe), ["http://web1:9115/probe?target=https://shop/@eu"]);
    }

    #[test]
    fn bad_polls_are_faults() {
        let check = |poll: &str, rest: &str| {
            check_agent(&format!("poll: {poll}"), &format!("line 4: agents.a.poll{rest}"));
        };
        check(
            "[{ munin: w }, { munin: [x, 'w:4949'] }]",
            "[1].munin[1]: `w:4949` is asked twice; remove one of the two",
        );
        let fix = "write { munin: [HOST] } or { prometheus: [HOST:PORT] }, or a list of such maps";
        check("{ every: 1m }", &format!(": names no program to ask; {fix}"));
        check(
            "{ munin: a, prometheus: b }",
            ".prometheus: stands beside `munin`; give each of them an entry of its own in the list",
        );
        check("{ munin: w, every: 1s }", ".every: `1s` is out of range; write 10s to 1d");
        check("{ munin: 'munin://w' }", ".munin: `munin://w` is a URL; write HOST or HOST:PORT");
        check("{ munin: w, login: a }", ".login: has no effect on munin-nodes; remove the key");
        check(
            "{ prometheus: w, login: a }",
            ".login: is given without a `passcode_file`; add the `passcode_file`",
        );
        check("{ munin: w, tls: {} }", ".tls: has no effect on munin-nodes; remove the key");
        check(
            "{ prometheus: w, tls: {} }",
            ".tls: has no effect on http://; write https:// before the hosts, or remove the key",
        );
        check(
            "{ prometheus: w, rate: true }",
            ".rate: has no effect on exporters; remove the key, and use perSecond() in Graphite",
        );
        check(
            "{ prometheus: ['w:1', 'w:2'], name: '{host}.{metric}.{labels}' }",
            ".prometheus[1]: the metrics of `w:1` and `w:2` would get the same names; add {host}, {port} or {instance} to `name`",
        );
        let entry =
            |host: &str| format!("{{ prometheus: {host}, name: '{{short_host}}.{{metric}}.{{labels}}' }}");
        check(
            &format!("[{}, {}]", entry("w.eu"), entry("w.us")),
            "[1].prometheus: the metrics of `w.eu:80` and `w.us:80` would get the same names; add {host}, {port} or \
             {instance} to `name`",
        );
        agent("poll: { prometheus: ['w:1', 'w:2'], name: '{host}_{port}.{metric}.{labels}' }");
        check("{ prometheus: 'ftp://w' }", ".prometheus: ftp:// is no exporter; write http:// or https://");
    }
}
