//! Parses the mesh's queues. Each agent keeps a separate backlog per queue.

use super::measures;
use super::section::{Key, Section, Shape};
use super::spools::{MAX_SIZE, WHEN_FULL, when_full};
use super::value::{Checked, Value, every};
use crate::groups::repeats;
use crate::model::{Queue, WhenFull};
use crate::names::plain;
use crate::yaml::Node;

const LIMIT_KEYS: &[Key] = &[MAX_SIZE, WHEN_FULL];

/// A list of queues, or a map from queues to their limits.
pub(crate) const SHAPE: Shape =
    Shape::AnyOf(&[Shape::List(&Shape::Text), Shape::Names(&Shape::Map(LIMIT_KEYS))]);

pub(crate) const FIX: &str = "use a list such as [/queue/graphite, /queue/billing]";

/// The queues under `queues`, with the default queue first.
///
/// If `queue` or `queues` is invalid, the other checks receive an empty list. They then accept any queue name, because
/// the intended queues are unknown.
pub(crate) fn read(top: &Section<'_>, default_queue: &str) -> Checked<Vec<Queue>> {
    let mut queues = top.read("queues", queues)?.unwrap_or_default();
    if queues.iter().all(|queue| queue.name != default_queue) {
        queues.push(without_limit(default_queue));
    }

    // The sort is stable, so the other queues stay in file order.
    queues.sort_by_key(|queue| queue.name != default_queue);
    Ok(queues)
}

/// Whether `name` is one of `queues`. An empty list stands for invalid settings, and accepts any name.
pub(crate) fn has(queues: &[Queue], name: &str) -> bool {
    queues.is_empty() || queues.iter().any(|queue| queue.name == name)
}

/// Formats all queue names for an error message.
pub(crate) fn listed(queues: &[Queue]) -> String {
    let names: Vec<_> = queues.iter().map(|queue| format!("`{}`", plain(&queue.name))).collect();
    names.join(", ")
}

/// Parses a STOMP destination. Whitespace is rejected, because ActiveMQ trims it.
pub(crate) fn destination(value: &Value<'_>) -> Checked<String> {
    let text = value.text()?;
    if text.contains(char::is_whitespace) {
        return Err(value.wrong(text, "contains whitespace", "use a name such as /queue/graphite"));
    }

    check_kept(value, text)?;
    Ok(text.to_owned())
}

/// Rejects destinations where the broker acknowledges metrics and then drops them if no subscriber is connected.
fn check_kept(value: &Value<'_>, name: &str) -> Checked<()> {
    let transient_prefixes = ["/topic/", "/exchange/", "/temp-queue/", "/temp-topic/", "/reply-queue/"];
    if transient_prefixes.iter().any(|prefix| name.starts_with(prefix)) {
        return Err(value.wrong(
            name,
            "drops metrics while no subscriber is connected",
            "use a queue, such as /queue/graphite",
        ));
    }
    Ok(())
}

/// Parses a queue name, which must be declared in the mesh.
pub(crate) fn known(value: &Value<'_>, queues: &[Queue]) -> Checked<String> {
    let name = destination(value)?;
    if has(queues, &name) {
        return Ok(name);
    }

    // No "did you mean" suggestion: queue names share a prefix, so they all look similar.
    let fix = format!("use one of {}, or add it to `queues`", listed(queues));
    Err(value.wrong(&name, "is not a declared queue", fix))
}

fn queues(value: &Value<'_>) -> Checked<Vec<Queue>> {
    match value.node() {
        Node::Map(_) => {
            let entries = value.map(FIX)?;
            every(entries.iter().map(|(name, limits)| with_limit(name, limits)))
        }
        Node::List(list) if list.is_empty() => Ok(Vec::new()),
        _ => {
            let items = value.items(FIX)?;
            let names = every(items.iter().map(destination))?;
            if let Some((duplicate, _)) = repeats(names.iter().zip(&items)).next() {
                return Err(duplicate.fault("is listed twice", "remove the duplicate"));
            }
            Ok(names.iter().map(|name| without_limit(name)).collect())
        }
    }
}

fn with_limit(name: &str, value: &Value<'_>) -> Checked<Queue> {
    if name.trim().is_empty() || name.contains(char::is_whitespace) || name.contains(char::is_control) {
        return Err(value.wrong(name, "is not a valid destination", "use a name such as /queue/graphite"));
    }
    check_kept(value, name)?;

    let section = Section::open(value, LIMIT_KEYS)?;
    let max_size = section.read("max_size", |value| value.parse(measures::size));
    let policy = section.read("when_full", when_full)?;
    let max_size_bytes = max_size?;

    if max_size_bytes.is_none() && policy.is_some() {
        let fix = "add `max_size` to the queue, or move `when_full` to `spool`";
        return Err(value.fault_at("when_full", "has no effect without a `max_size`", fix));
    }

    Ok(Queue { name: name.to_owned(), max_size_bytes, when_full: policy.unwrap_or(WhenFull::Refuse) })
}

fn without_limit(name: &str) -> Queue {
    Queue { name: name.to_owned(), max_size_bytes: None, when_full: WhenFull::Refuse }
}

#[cfg(test)]
mod tests {
    use crate::Topology;
    use crate::model::WhenFull;
    use crate::tests::check;

    fn text(queues: &str) -> String {
        format!("mesh: m\nqueues: {queues}\nagents: {{ a: {{}} }}")
    }

    fn names(queues: &str) -> Vec<String> {
        Topology::parse(&text(queues)).unwrap().queues.into_iter().map(|queue| queue.name).collect()
    }

    #[test]
    fn the_default_queue_is_always_there_and_first() {
        assert_eq!(names("[]"), ["/queue/graphite"]);
        assert_eq!(names("[/queue/b]"), ["/queue/graphite", "/queue/b"]);
        assert_eq!(names("[/queue/b, /queue/graphite]"), ["/queue/graphite", "/queue/b"]);
        assert_eq!(names("{ /queue/b: {}, /queue/graphite: }"), ["/queue/graphite", "/queue/b"]);
    }

    #[test]
    fn a_queue_may_have_a_limit() {
        let mesh =
            Topology::parse(&text("{ /queue/b: { max_size: 1GiB, when_full: drop_oldest } }")).unwrap();

        let queue = &mesh.queues[1];
        assert_eq!((queue.max_size_bytes, queue.when_full), (Some(1 << 30), WhenFull::DropOldest));
    }

    #[test]
    fn invalid_queues_are_errors() {
        check(
            &text("/queue/b"),
            "line 2: queues: is the string `/queue/b`, but must be a list; use a list such as [/queue/graphite, \
             /queue/billing]",
        );
        check(
            &text("{ /queue/b: {}, /queue/b: }"),
            "line 2: queues./queue/b: is already defined on line 2; remove the duplicate",
        );
        check(
            &text("{ /queue/b: { size: 1GiB } }"),
            "line 2: queues./queue/b.size: unknown key `size`; valid keys are `max_size`, `when_full`",
        );
        check(&text("[/queue/b, /queue/b]"), "line 2: queues[1]: is listed twice; remove the duplicate");
        check(
            &text("{ /queue/b: { when_full: refuse } }"),
            "line 2: queues./queue/b.when_full: has no effect without a `max_size`; add `max_size` to the queue, or \
             move `when_full` to `spool`",
        );
        check(
            &text("[/queue/a b]"),
            "line 2: queues[0]: `/queue/a b` contains whitespace; use a name such as /queue/graphite",
        );
        check(
            &text("{ /queue/a b: }"),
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
        check(&text("queues: [/queue/b, a b]"), &format!("line 2: queues[1]: `a b` {fix}"));
        check(&text("queue: a b"), &format!("line 2: queue: `a b` {fix}"));
    }
}
