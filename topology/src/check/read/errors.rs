//! Collects validation errors, so that each mistake is reported once.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, HashSet};

use crate::diagnostic::TopologyDiagnostic;
use crate::yaml::SourcePosition;

/// The errors found so far.
#[derive(Default)]
pub(crate) struct ConfigErrorCollector {
    errors: RefCell<Vec<RecordedConfigError>>,
    /// Whether an unknown key resembles a valid one.
    pub(crate) has_misspelled_key: Cell<bool>,
    /// Whether this pass reads a misspelled key as the key that it resembles.
    pub(super) corrects_keys: bool,
}

/// An error and the text that caused it.
pub(super) struct RecordedConfigError {
    pub(super) diagnostic: TopologyDiagnostic,
    /// The position of the mistake, which all aliases of an anchor share. It overrides the line of the diagnostic.
    pub(super) source: Option<SourcePosition>,
    /// The key that the map at `source` lacks.
    pub(super) missing_key: Option<String>,
    /// The position of the rejected value.
    pub(super) value_source: Option<SourcePosition>,
}

/// Proof that an error has been recorded. Only [`ConfigErrorCollector::record`] creates one, so a caller that receives
/// it has nothing more to report.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedConfigError(());

impl ConfigErrorCollector {
    /// Creates the collector for a pass that reads misspelled keys as intended. That pass still reports them.
    pub(crate) fn correcting_keys() -> Self {
        Self { corrects_keys: true, ..Self::default() }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.errors.borrow().is_empty()
    }

    pub(super) fn record(&self, error: RecordedConfigError) -> ReportedConfigError {
        self.errors.borrow_mut().push(error);
        ReportedConfigError(())
    }

    /// Removes the errors of keys for which `other` has none.
    pub(crate) fn retain_common_errors(&self, other: Self) {
        let paths: HashSet<String> = other
            .errors
            .into_inner()
            .into_iter()
            .map(|error| error.diagnostic.path)
            .collect();
        self.errors
            .borrow_mut()
            .retain(|error| paths.contains(&error.diagnostic.path));
    }

    /// Returns the recorded errors without those that aliases repeat, followed by the `coercion_errors` of values that
    /// have no other error.
    ///
    /// A coercion error reports a number that YAML does not preserve as written, such as `1.10`, which becomes `1.1`.
    /// If validation has also rejected that value, one error is enough.
    pub(crate) fn into_errors(
        self,
        mut coercion_errors: BTreeMap<usize, TopologyDiagnostic>,
    ) -> Vec<TopologyDiagnostic> {
        let mut first_paths = HashMap::new();
        let mut reported = HashSet::new();
        let mut errors = Vec::new();

        for RecordedConfigError { mut diagnostic, source, missing_key, value_source } in
            self.errors.into_inner()
        {
            if let Some(value_source) = value_source {
                coercion_errors.remove(&value_source.offset);
            }

            if let Some(source) = source {
                let mistake = (source.offset, missing_key, diagnostic.message.clone());
                let first_path = first_paths.entry(mistake).or_insert_with(|| diagnostic.path.clone());
                if *first_path != diagnostic.path {
                    continue;
                }
                diagnostic.line = Some(source.line);
            }

            // Each database of a consumer reads the settings that they share.
            if reported.insert((diagnostic.line, diagnostic.to_string())) {
                errors.push(diagnostic);
            }
        }

        errors.extend(coercion_errors.into_values());
        errors
    }
}

#[cfg(test)]
mod tests {
    use crate::Topology;

    const TOPOLOGY: &str = "mesh: m
x-size: &size 1GiB
x-tls: &tls { cert: /c, key: /k, client_ca: /ca }
x-link: &link
  to: mq
  encoding: zstd
x-site: &site
  open: [graphite]
  listen: { graphite: 0.0.0.0:2003, https: 0.0.0.0:9614 }
  forward: { <<: *link }
brokers: { mq: { urls: [stomp://mq] } }
agents:
  a: { <<: *site, host: a, tls: *tls, spool: { max_size: *size } }
  b: { <<: [*site], host: b, tls: *tls, spool: { max_size: *size } }
consumers:
  c: &consumer
    from: mq
    connections: 4
    graphite:
      - g:2003
  d: *consumer
";

    #[test]
    fn a_mistake_in_an_anchor_is_reported_once_at_its_line() {
        for (correct, mistake, line) in [
            ("1GiB", "1Gb1", 2),
            ("1GiB", "1.10", 2),
            ("cert:", "crt:", 3),
            ("key: /k, ", "", 3),
            ("client_ca:", "clientca:", 3),
            ("to: mq", "too: mq", 5),
            ("to: mq", "to: qm", 5),
            ("zstd", "zsdt", 6),
            ("open:", "opne:", 8),
            ("[graphite]", "[grahpite]", 8),
            ("{ graphite:", "{ grahpite:", 9),
            ("from:", "form:", 17),
            ("connections: 4", "connections: 1e3", 18),
            ("connections: 4", "from: mq", 18),
            ("g:2003", "g:x", 20),
        ] {
            assert_error_lines(correct, mistake, &[line]);
        }
    }

    #[test]
    fn a_mistake_beside_an_alias_is_reported_where_the_alias_is_used() {
        assert_error_lines("max_size:", "max_sise:", &[13, 14]);
        assert_error_lines("host: b", "host: *tls", &[14]);
        assert_error_lines("host: b", "host: a", &[14, 14]);
    }

    fn assert_error_lines(correct: &str, mistake: &str, expected: &[usize]) {
        let errors = Topology::parse(&TOPOLOGY.replace(correct, mistake)).unwrap_err();
        let lines: Vec<_> = errors.errors().iter().map(|error| error.line.unwrap()).collect();
        assert_eq!(lines, expected, "{mistake}: {errors}");
    }
}
