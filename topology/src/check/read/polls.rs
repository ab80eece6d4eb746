//! Parses an agent's `poll` section: the munin-nodes and exporters it scrapes.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use md5::{Digest, Md5};

use super::connections::CredentialSettings;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType, TEXT_OR_LIST};
use super::value::{ConfigCheckResult, ConfigValue, collect_all_results};
use super::{addresses, labels, name_templates, quantities, tls};
use crate::model::{
    ExporterScrapeSettings, HttpUrl, MetricNameTemplate, PollSettings, PollTarget, write_sanitized_segment,
};

const KEYS: &[ConfigKeySpec] = &[
    ConfigKeySpec::new("munin", TEXT_OR_LIST, "The munin-nodes to poll, such as web1 or web1:4949."),
    ConfigKeySpec::new(
        "prometheus",
        TEXT_OR_LIST,
        "The exporters to scrape, such as web1:9100 or https://web1/metrics.",
    ),
    ConfigKeySpec::new("every", ConfigValueType::Text, "The poll interval. Default: 1m."),
    ConfigKeySpec::new(
        "name",
        ConfigValueType::Text,
        "The metric name template. The default for munin is servers.{host}.{category}.{plugin}.{field}. Exporter \
         metrics use tags by default.",
    ),
    ConfigKeySpec::new(
        "job",
        ConfigValueType::Text,
        "The `job` label for the exporters. Setting it also enables stale markers, as in Prometheus.",
    ),
    ConfigKeySpec::new(
        "rate",
        ConfigValueType::Flag,
        "Convert munin counters to per-second rates. Default: false.",
    ),
    ConfigKeySpec::new(
        "tls",
        ConfigValueType::Map(tls::CLIENT_KEYS),
        "The trusted CAs and client certificate for https:// targets.",
    ),
    ConfigKeySpec::new("login", ConfigValueType::Text, "The login for the exporters."),
    ConfigKeySpec::new(
        "passcode_file",
        ConfigValueType::Text,
        "A file whose first line is the passcode. Without a login, it is a bearer token. It is read on every scrape.",
    ),
];

/// A map or a list of maps.
pub(crate) const SHAPE: ConfigValueType =
    ConfigValueType::AnyOf(&[ConfigValueType::Map(KEYS), ConfigValueType::List(&ConfigValueType::Map(KEYS))]);

const TARGET_FIX: &str = "use { munin: [HOST] } or { prometheus: [HOST:PORT] }, or a list of such maps";
const DEFAULT_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Parses one entry or a list of entries into one [`PollSettings`] per target.
pub(crate) fn read_polls(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<PollSettings>> {
    let mut registry = SeenPollTargets::default();
    let entries = collect_all_results(
        value
            .zero_or_more_items()
            .iter()
            .map(|item| read_poll_entry(item, &mut registry)),
    )?;
    let mut polls = entries.concat();

    shorten_instances(&mut polls);
    Ok(polls)
}

/// The `instance` label that is unique among all URLs. URLs that differ only in a secret are told apart by a checksum,
/// which is too short to reveal it.
fn full_instance(url: &HttpUrl) -> String {
    let path = url.redacted_path();
    match path.as_str() {
        "/metrics" => url.endpoint.to_string(),
        _ if path == url.path => format!("{}{path}", url.endpoint),
        _ => {
            let checksum = Md5::digest(&url.path);
            format!("{}{path}#{:02x}{:02x}{:02x}", url.endpoint, checksum[0], checksum[1], checksum[2])
        }
    }
}

/// Removes the path or the checksum from each `instance` label that is unique without it. A query that selects a target always
/// stays, because another target must not continue its series.
fn shorten_instances(polls: &mut [PollSettings]) {
    let candidates =
        |url: &HttpUrl| [url.endpoint.to_string(), format!("{}{}", url.endpoint, url.redacted_path())];
    let mut exporters: Vec<_> = polls
        .iter_mut()
        .filter_map(|poll| match &mut poll.target {
            PollTarget::Prometheus(exporter) => Some(exporter),
            PollTarget::Munin { .. } => None,
        })
        .collect();

    let mut uses: HashMap<String, usize> = HashMap::new();
    for candidate in exporters.iter().flat_map(|exporter| candidates(&exporter.url)) {
        *uses.entry(candidate).or_default() += 1;
    }
    for exporter in exporters
        .iter_mut()
        .filter(|exporter| !exporter.url.has_redacted_selector())
    {
        let shortest = candidates(&exporter.url)
            .into_iter()
            .skip(usize::from(exporter.url.has_selecting_query()))
            .find(|candidate| uses[candidate] == 1);
        if let Some(shortest) = shortest.filter(|shortest| shortest.len() < exporter.instance.len()) {
            exporter.instance = shortest;
        }
    }
}

/// The targets seen so far.
#[derive(Default)]
struct SeenPollTargets {
    targets: HashSet<String>,
    /// Exporter instances, keyed by their partially expanded name template.
    instances_by_template: HashMap<String, String>,
}

impl SeenPollTargets {
    /// Adds a target, unless it is already polled or would produce the same metric names as another target.
    fn insert_unique(&mut self, target: &PollTarget, value: &ConfigValue<'_>) -> ConfigCheckResult<()> {
        let name = target.to_string();
        if self.targets.contains(&name) {
            return Err(value.report_error(format!("`{name}` is polled twice"), "remove one of them"));
        }

        if let PollTarget::Prometheus(ExporterScrapeSettings {
            url, instance, name: Some(template), ..
        }) = target
        {
            let expanded_template = expand_target_placeholders(template, url, instance);
            if let Some(other) = self.instances_by_template.insert(expanded_template, instance.clone()) {
                let message = format!("the metrics of `{other}` and `{instance}` would get the same names");
                return Err(value.report_error(message, "add {host}, {port} or {instance} to `name`"));
            }
        }

        self.targets.insert(name);
        Ok(())
    }
}

fn read_poll_entry(
    value: &ConfigValue<'_>,
    registry: &mut SeenPollTargets,
) -> ConfigCheckResult<Vec<PollSettings>> {
    let section = ConfigSection::parse(value, KEYS)?;
    let interval = section
        .read("every", |value| value.parse(quantities::parse_poll_interval))?
        .unwrap_or(DEFAULT_POLL_INTERVAL);

    let targets = match (section.get("munin"), section.get("prometheus")) {
        (Some(nodes), None) => read_munin_targets(&section, nodes)?,
        (None, Some(urls)) => read_exporter_targets(&section, urls)?,
        (None, None) => return Err(value.report_error("has no target to poll", TARGET_FIX)),
        (Some(_), Some(value)) => {
            return Err(
                value.report_error("cannot be combined with `munin`", "use a separate list entry for each")
            );
        }
    };

    let mut polls = Vec::new();
    for (item, target) in targets {
        let registration = registry.insert_unique(&target, &item);
        polls.push(registration.map(|()| PollSettings { every: interval, target }));
    }
    collect_all_results(polls)
}

fn read_munin_targets<'c>(
    section: &ConfigSection<'c>,
    nodes: &ConfigValue<'c>,
) -> ConfigCheckResult<Vec<(ConfigValue<'c>, PollTarget)>> {
    for key in ["job", "tls", "login", "passcode_file"] {
        if let Some(value) = section.get(key) {
            return Err(value.report_error("has no effect on munin-nodes", "remove the key"));
        }
    }

    let name = match section.get("name") {
        Some(value) => value.parse(name_templates::parse_munin_template)?,
        None => section
            .value
            .report_if_error(name_templates::parse_munin_template(name_templates::DEFAULT_MUNIN_TEMPLATE))?,
    };
    let rate = section.read("rate", ConfigValue::read_bool)?.unwrap_or(false);

    nodes.read_each("list the munin-nodes, such as [web1, web2]", |value| {
        let node = value.parse(addresses::parse_munin_address)?;
        let fallback_host = node.host.clone();
        Ok((value.clone(), PollTarget::Munin { node, name: name.clone(), rate, fallback_host }))
    })
}

fn read_exporter_targets<'c>(
    section: &ConfigSection<'c>,
    urls: &ConfigValue<'c>,
) -> ConfigCheckResult<Vec<(ConfigValue<'c>, PollTarget)>> {
    if let Some(value) = section.get("rate") {
        return Err(value
            .report_error("has no effect on exporters", "remove the key, and use perSecond() in Graphite"));
    }

    let name = section.read("name", |value| value.parse(name_templates::parse_exporter_template))?;
    let job = section.read("job", |value| {
        let job = value.read_string()?;
        value.report_if_error(labels::check_label_value(&job))?;
        Ok(job)
    })?;
    if let Some(value) = section.get("job")
        && name.is_some()
    {
        return Err(value.report_error("cannot be combined with `name`", "remove one of them"));
    }

    let tls = section.read("tls", tls::read_client_tls)?;
    let CredentialSettings { login, passcode_file } =
        CredentialSettings::read(section)?.validate_for_http(section)?;

    let targets = urls.read_each("list the exporters, such as [web1:9100, web2:9100]", |value| {
        let url = value.parse(addresses::parse_exporter_url)?;
        let exporter = ExporterScrapeSettings {
            instance: full_instance(&url),
            url,
            job: job.clone(),
            name: name.clone(),
            tls: tls.clone().unwrap_or_default(),
            login: login.clone(),
            passcode_file: passcode_file.clone(),
        };
        Ok((value.clone(), PollTarget::Prometheus(exporter)))
    })?;

    let has_tls_target = targets
        .iter()
        .any(|(_, target)| matches!(target, PollTarget::Prometheus(exporter) if exporter.url.is_tls));
    if section.has_key("tls") && !has_tls_target {
        let fix = "prefix the hosts with https://, or remove the key";
        return Err(section.report_key_error("tls", "has no effect on http://", fix));
    }

    Ok(targets)
}

/// Expands an exporter's name template, leaving the per-metric placeholders in place.
fn expand_target_placeholders(template: &MetricNameTemplate, url: &HttpUrl, instance: &str) -> String {
    let mut output = String::new();
    template.write_name(&url.endpoint.host, &mut output, |placeholder, output| match placeholder {
        "port" => write_sanitized_segment(&url.endpoint.port.to_string(), output),
        "instance" => write_sanitized_segment(instance, output),
        label => output.push_str(&format!("{{{label}}}")),
    });
    output
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crate::model::PollTarget;
    use crate::tests::{assert_agent_errors, parse_agent};

    fn targets(poll: &str) -> Vec<String> {
        parse_agent(&format!("poll: {poll}"))
            .poll
            .iter()
            .map(|poll| poll.target.to_string())
            .collect()
    }

    #[test]
    fn an_agent_polls_each_target_every_minute() {
        assert_eq!(targets("{ munin: [web1, 'web2:5000'] }"), ["web1:4949", "web2:5000"]);

        let urls =
            "[{ prometheus: ['web1:9100', 'https://web2/probe?x=1'], every: 15s }, { munin: a, every: 5m }]";
        assert_eq!(targets(urls), ["http://web1:9100/metrics", "https://web2:443/probe?x=1", "a:4949"]);

        let every = |poll| parse_agent(&format!("poll: {poll}")).poll[0].every;
        assert_eq!([every("{ munin: a }"), every(urls)], [60, 15].map(Duration::from_secs));
        parse_agent("listen: { http: 127.0.0.1:1 }, poll: { munin: w }");
    }

    #[test]
    fn targets_that_differ_only_in_a_token_stay_distinct_without_revealing_it() {
        let targets = targets("{ prometheus: ['http://a:1/m?token=hunter2', 'http://a:1/m?token=hunter3'] }");

        assert_ne!(targets[0], targets[1]);
        assert!(!targets.concat().contains("hunter"), "{targets:?}");
    }

    #[test]
    fn a_probe_has_the_same_instance_with_any_neighbours() {
        let first_instance = |urls: &str| match parse_agent(&format!("poll: {{ prometheus: [{urls}] }}"))
            .poll
            .remove(0)
            .target
        {
            PollTarget::Prometheus(exporter) => exporter.instance,
            PollTarget::Munin { .. } => panic!("not an exporter"),
        };

        for neighbours in ["", ", 'b:1/probe?target=mail'", ", 'b:1'"] {
            assert_eq!(
                first_instance(&format!("'b:1/probe?target=shop'{neighbours}")),
                "b:1/probe?target=shop"
            );
        }
        assert_ne!(
            first_instance("'b:1/p?target=https://shop/?key=1'"),
            first_instance("'b:1/p?target=https://mail/?key=1'")
        );
        assert_eq!(first_instance("'b:1/m?db=a&token=hunter2'"), "b:1/m?db=a&token=REDACTED");
        for url in [
            "'b:1/actuator/prometheus'",
            "'b:1/m?collect[]=cpu'",
            "'b:1/m?token=hunter2'",
            "'b:1/v1/sys/metrics?format=prometheus'",
        ] {
            assert_eq!(first_instance(url), "b:1");
        }
    }

    #[test]
    fn the_address_of_a_probe_may_hold_a_url() {
        let probe = "{ prometheus: 'web1:9115/probe?target=https://shop/@eu' }";
        assert_eq!(targets(probe), ["http://web1:9115/probe?target=https://shop/@eu"]);
    }

    #[test]
    fn invalid_polls_are_errors() {
        let check = |poll: &str, message: &str| {
            assert_agent_errors(&format!("poll: {poll}"), &format!("line 4: agents.a.poll{message}"));
        };

        check(
            "[{ munin: w }, { munin: [x, 'w:4949'] }]",
            "[1].munin[1]: `w:4949` is polled twice; remove one of them",
        );

        let fix = "use { munin: [HOST] } or { prometheus: [HOST:PORT] }, or a list of such maps";
        check("{ every: 1m }", &format!(": has no target to poll; {fix}"));
        check(
            "{ munin: a, prometheus: b }",
            ".prometheus: cannot be combined with `munin`; use a separate list entry for each",
        );
        check("{ munin: w, every: 1s }", ".every: `1s` is out of range; use 10s to 1d");
        check("{ munin: 'munin://w' }", ".munin: `munin://w` is a URL; use HOST or HOST:PORT");
        check("{ munin: w, login: a }", ".login: has no effect on munin-nodes; remove the key");
        check(
            "{ prometheus: w, login: a }",
            ".login: is set without a `passcode_file`; add the `passcode_file`",
        );
        check("{ munin: w, tls: {} }", ".tls: has no effect on munin-nodes; remove the key");
        check(
            "{ prometheus: w, tls: {} }",
            ".tls: has no effect on http://; prefix the hosts with https://, or remove the key",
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
        parse_agent("poll: { prometheus: ['w:1', 'w:2'], name: '{host}_{port}.{metric}.{labels}' }");
        check(
            "{ prometheus: 'ftp://w' }",
            ".prometheus: ftp:// is not supported for exporters; use http:// or \
            https://",
        );
    }
}
