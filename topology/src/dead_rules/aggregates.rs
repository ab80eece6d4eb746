//! Finds aggregates that never match.

use super::{DeadRuleAnalysis, ShadowingRule, language};
use crate::model::{Agent, Aggregate};
use crate::names::escape_for_message;

impl<'m> DeadRuleAnalysis<'m> {
    /// Checks the aggregates of `agent` against the `shadows` of its rules. Then removes the shadows that a result could
    /// match, because results reach the links without passing those rules.
    pub(super) fn check_aggregates(&mut self, agent: &'m Agent, shadows: &mut Vec<ShadowingRule<'m>>) {
        let path = format!("agents.{}.aggregates", agent.name);
        for aggregate in &agent.aggregates {
            self.check_aggregate(&path, aggregate, shadows);
        }

        for output in agent.aggregates.iter().flat_map(|aggregate| &aggregate.outputs) {
            self.remove_shadows_for_prefix(shadows, &language::literal_prefix(&output.name.to_string()));
        }
    }

    fn check_aggregate(&mut self, path: &str, aggregate: &'m Aggregate, shadows: &[ShadowingRule<'m>]) {
        let mut exceptions = Vec::new();
        for pattern in &aggregate.unless {
            let exception = self.analyze_pattern(pattern);
            if !self.warn_if_dead(path, &exception, &[]) {
                exceptions.push(exception);
            }
        }

        for pattern in &aggregate.patterns {
            let facts = self.analyze_pattern(pattern);
            if self.warn_if_dead(path, &facts, shadows) {
                continue;
            }

            for exception in exceptions.iter().take(self.remaining_comparisons()) {
                if self.try_prove_superset(exception, &facts) {
                    let problem = format!(
                        "never matches because `unless: {}` excludes all its names",
                        escape_for_message(exception.pattern.as_str())
                    );
                    self.warn(path, &facts, &problem, "narrow `unless`, or remove the pattern");
                    break;
                }
            }
        }
    }
}
