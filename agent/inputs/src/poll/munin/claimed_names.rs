//! Prevents two munin-nodes from writing to the same metrics. Cloned virtual machines often share a host name.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use topology::model::MetricNameTemplate;

/// Maps metric names to the munin-node that owns them. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct MuninMetricNameOwners(Arc<Mutex<HashMap<String, String>>>);

impl MuninMetricNameOwners {
    /// Reserves the names that `template` generates for `host`, replacing any earlier claim by `node`. If another node
    /// owns the names, returns that node as the error.
    pub(super) fn claim(&self, template: &MetricNameTemplate, host: &str, node: &str) -> Result<(), String> {
        // With the host filled in, the template stands for all metric names of the node.
        let mut pattern = String::new();
        template.write_name(host, &mut pattern, |placeholder, pattern| pattern.push_str(placeholder));

        let mut owners = self.0.lock();
        owners.retain(|claimed_pattern, owner| owner != node || *claimed_pattern == pattern);

        let owner = owners.entry(pattern).or_insert_with(|| node.to_owned());
        if owner == node { Ok(()) } else { Err(owner.clone()) }
    }

    /// Releases the names of an unresponsive `node`, so that another address of the same host can take over.
    pub(super) fn release(&self, node: &str) {
        self.0.lock().retain(|_, owner| owner != node);
    }
}

#[cfg(test)]
mod tests {
    use topology::Topology;
    use topology::model::PollTarget;

    use super::*;

    #[test]
    fn two_nodes_may_not_have_the_same_names() {
        let template = |name: &str| {
            let text = format!("mesh: m\nagents: {{ a: {{ poll: {{ munin: w, name: '{name}' }} }} }}");
            match Topology::parse(&text).unwrap().agents.remove(0).poll.remove(0).target {
                PollTarget::Munin { name, .. } => name,
                PollTarget::Prometheus(_) => panic!("not munin"),
            }
        };
        let claims = MuninMetricNameOwners::default();
        let full = template("a.{host}.{plugin}.{field}");
        let short = template("a.{short_host}.{plugin}.{field}");

        assert_eq!(claims.claim(&full, "web1.eu", "one:4949"), Ok(()));
        assert_eq!(claims.claim(&full, "web1.eu", "one:4949"), Ok(()), "each poll renews the claim");
        assert_eq!(claims.claim(&full, "web1.eu", "two:4949"), Err("one:4949".to_owned()));
        assert_eq!(claims.claim(&full, "web1.us", "two:4949"), Ok(()));

        assert_eq!(claims.claim(&short, "web1.eu", "one:4949"), Ok(()));
        assert_eq!(claims.claim(&short, "web1.us", "two:4949"), Err("one:4949".to_owned()));
        assert_eq!(claims.claim(&short, "web3.eu", "one:4949"), Ok(()), "it has another name now");
        assert_eq!(claims.claim(&short, "web1.us", "two:4949"), Ok(()));

        claims.release("two:4949");
        assert_eq!(claims.claim(&short, "web1.us", "one:4949"), Ok(()));
    }
}
