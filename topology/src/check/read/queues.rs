//! Parses the mesh's queues. Each agent keeps a separate backlog per queue.

use super::quantities;
use super::section::{ConfigKeySpec, ConfigSection, ConfigValueType};
use super::spools::{MAX_SIZE, WHEN_FULL, read_overflow_policy};
use super::value::{ConfigCheckResult, ConfigValue, collect_all_results};
use crate::groups::find_duplicates;
use crate::model::{OverflowPolicy, QueueSettings};
use crate::names::escape_for_message;
use crate::yaml::YamlNode;

const LIMIT_KEYS: &[ConfigKeySpec] = &[MAX_SIZE, WHEN_FULL];

/// A list of queues, or a map from queues to their limits.
pub(crate) const SHAPE: ConfigValueType = ConfigValueType::AnyOf(&[
    ConfigValueType::List(&ConfigValueType::Text),
    ConfigValueType::NameMap(&ConfigValueType::Map(LIMIT_KEYS)),
]);

pub(crate) const QUEUES_FIX: &str = "use a list such as [/queue/graphite, /queue/billing]";

/// The queues under `queues`, with the default queue first.
///
/// If `queue` or `queues` is invalid, the other checks receive an empty list. They then accept any queue name, because
/// the intended queues are unknown.
pub(crate) fn read_mesh_queues(
    top: &ConfigSection<'_>,
    default_queue: &str,
) -> ConfigCheckResult<Vec<QueueSettings>> {
    let mut queues = top.read("queues", read_queue_declarations)?.unwrap_or_default();
    if queues.iter().all(|queue| queue.name != default_queue) {
        queues.push(unlimited_queue(default_queue));
    }

    // The sort is stable, so the other queues stay in file order.
    queues.sort_by_key(|queue| queue.name != default_queue);
    Ok(queues)
}

/// Whether `name` is one of `queues`. An empty list stands for invalid settings, and accepts any name.
pub(crate) fn is_declared_queue(queues: &[QueueSettings], name: &str) -> bool {
    queues.is_empty() || queues.iter().any(|queue| queue.name == name)
}

/// Formats all queue names for an error message.
pub(crate) fn format_queue_names(queues: &[QueueSettings]) -> String {
    let names: Vec<_> = queues
        .iter()
        .map(|queue| format!("`{}`", escape_for_message(&queue.name)))
        .collect();
    names.join(", ")
}

/// Parses a STOMP destination. Whitespace is rejected, because ActiveMQ trims it.
pub(crate) fn read_durable_queue_name(value: &ConfigValue<'_>) -> ConfigCheckResult<String> {
    let text = value.read_str()?;
    if text.contains(char::is_whitespace) {
        return Err(value.report_invalid_text(
            text,
            "contains whitespace",
            "use a name such as /queue/graphite",
        ));
    }

    check_destination_is_durable(value, text)?;
    Ok(text.to_owned())
}

/// Rejects destinations where the broker acknowledges metrics and then drops them if no subscriber is connected.
fn check_destination_is_durable(value: &ConfigValue<'_>, name: &str) -> ConfigCheckResult<()> {
    let transient_prefixes = ["/topic/", "/exchange/", "/temp-queue/", "/temp-topic/", "/reply-queue/"];
    if transient_prefixes.iter().any(|prefix| name.starts_with(prefix)) {
        return Err(value.report_invalid_text(
            name,
            "drops metrics while no subscriber is connected",
            "use a queue, such as /queue/graphite",
        ));
    }
    Ok(())
}

/// Parses a queue name, which must be declared in the mesh.
pub(crate) fn read_declared_queue_name(
    value: &ConfigValue<'_>,
    queues: &[QueueSettings],
) -> ConfigCheckResult<String> {
    let name = read_durable_queue_name(value)?;
    if is_declared_queue(queues, &name) {
        return Ok(name);
    }

    // No "did you mean" suggestion: queue names share a prefix, so they all look similar.
    let fix = format!("use one of {}, or add it to `queues`", format_queue_names(queues));
    Err(value.report_invalid_text(&name, "is not a declared queue", fix))
}

fn read_queue_declarations(value: &ConfigValue<'_>) -> ConfigCheckResult<Vec<QueueSettings>> {
    match value.node() {
        YamlNode::Map(_) => {
            let entries = value.read_map(QUEUES_FIX)?;
            collect_all_results(
                entries
                    .iter()
                    .map(|(name, limits)| read_queue_with_limit(name, limits)),
            )
        }
        YamlNode::List(list) if list.is_empty() => Ok(Vec::new()),
        _ => {
            let items = value.read_non_empty_list(QUEUES_FIX)?;
            let names = collect_all_results(items.iter().map(read_durable_queue_name))?;
            if let Some((duplicate, _)) = find_duplicates(names.iter().zip(&items)).next() {
                return Err(duplicate.report_error("is listed twice", "remove the duplicate"));
            }
            Ok(names.iter().map(|name| unlimited_queue(name)).collect())
        }
    }
}

fn read_queue_with_limit(name: &str, value: &ConfigValue<'_>) -> ConfigCheckResult<QueueSettings> {
    if name.trim().is_empty() || name.contains(char::is_whitespace) || name.contains(char::is_control) {
        return Err(value.report_invalid_text(
            name,
            "is not a valid destination",
            "use a name such as /queue/graphite",
        ));
    }
    check_destination_is_durable(value, name)?;

    let section = ConfigSection::parse(value, LIMIT_KEYS)?;
    let max_size = section.read("max_size", |value| value.parse(quantities::parse_size_in_spool_range));
    let policy = section.read("when_full", read_overflow_policy)?;
    let max_size_bytes = max_size?;

    if max_size_bytes.is_none() && policy.is_some() {
        let fix = "add `max_size` to the queue, or move `when_full` to `spool`";
        return Err(value.report_key_error("when_full", "has no effect without a `max_size`", fix));
    }

    Ok(QueueSettings {
        name: name.to_owned(),
        max_size_bytes,
        when_full: policy.unwrap_or(OverflowPolicy::Refuse),
    })
}

fn unlimited_queue(name: &str) -> QueueSettings {
    QueueSettings {
        name: name.to_owned(),
        max_size_bytes: None,
        when_full: OverflowPolicy::Refuse,
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::OverflowPolicy;
    use crate::tests::assert_errors;

    fn queues_yaml(queues: &str) -> String {
        format!("mesh: m\nqueues: {queues}\nagents: {{ a: {{}} }}")
    }

    fn queue_names(queues: &str) -> Vec<String> {
        Topology::parse(&queues_yaml(queues))
            .unwrap()
            .queues
            .into_iter()
            .map(|queue| queue.name)
            .collect()
    }

    #[test]
    fn the_default_queue_is_always_there_and_first() {
        assert_eq!(queue_names("[]"), ["/queue/graphite"]);
        assert_eq!(queue_names("[/queue/b]"), ["/queue/graphite", "/queue/b"]);
        assert_eq!(queue_names("[/queue/b, /queue/graphite]"), ["/queue/graphite", "/queue/b"]);
        assert_eq!(queue_names("{ /queue/b: {}, /queue/graphite: }"), ["/queue/graphite", "/queue/b"]);
    }

    #[test]
    fn a_queue_may_have_a_limit() {
        let mesh = Topology::parse(&queues_yaml("{ /queue/b: { max_size: 1GiB, when_full: drop_oldest } }"))
            .unwrap();

        let queue = &mesh.queues[1];
        assert_eq!((queue.max_size_bytes, queue.when_full), (Some(1 << 30), OverflowPolicy::DropOldest));
    }

    #[test]
    fn invalid_queues_are_errors() {
        assert_errors(
            &queues_yaml("/queue/b"),
            "line 2: queues: is the string `/queue/b`, but must be a list; use a list such as [/queue/graphite, \
             /queue/billing]",
        );
        assert_errors(
            &queues_yaml("{ /queue/b: {}, /queue/b: }"),
            "line 2: queues./queue/b: is already defined on line 2; remove the duplicate",
        );
        assert_errors(
            &queues_yaml("{ /queue/b: { size: 1GiB } }"),
            "line 2: queues./queue/b.size: unknown key `size`; valid keys are `max_size`, `when_full`",
        );
        assert_errors(
            &queues_yaml("[/queue/b, /queue/b]"),
            "line 2: queues[1]: is listed twice; remove the duplicate",
        );
        assert_errors(
            &queues_yaml("{ /queue/b: { when_full: refuse } }"),
            "line 2: queues./queue/b.when_full: has no effect without a `max_size`; add `max_size` to the queue, or \
             move `when_full` to `spool`",
        );
        assert_errors(
            &queues_yaml("[/queue/a b]"),
            "line 2: queues[0]: `/queue/a b` contains whitespace; use a name such as /queue/graphite",
        );
        assert_errors(
            &queues_yaml("{ /queue/a b: }"),
            "line 2: queues./queue/a b: `/queue/a b` is not a valid destination; use a name such as /queue/graphite",
        );
    }

    /// An invalid section must not cause follow-up errors about unknown queues.
    #[test]
    fn invalid_queues_are_reported_once() {
        let text = |queues| {
            format!(
                "mesh: m\n{queues}\nbrokers: {{ eu: {{ urls: [stomp://mq] }} }}\nagents: {{ a: {{ collect: {{ from: eu, queue: /queue/b \
                 }}, users: {{ x: {{ certificate: x, send: /queue/b }} }}, listen: {{ stomp+tls: 127.0.0.1:1 }}, tls: {{ cert: \
                 /c, key: /k, client_ca: /ca }} }} }}"
            )
        };

        let fix = "contains whitespace; use a name such as /queue/graphite";
        assert_errors(&text("queues: [/queue/b, a b]"), &format!("line 2: queues[1]: `a b` {fix}"));
        assert_errors(&text("queue: a b"), &format!("line 2: queue: `a b` {fix}"));
    }
}
