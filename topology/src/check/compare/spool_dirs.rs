//! Reports spool directory conflicts between nodes.

use std::collections::HashMap;

use crate::check::read::agents::AgentConfigDraft;
use crate::check::read::drafts::MeshDraft;
use crate::check::read::spools::SpoolSettingsDraft;
use crate::groups::group_by_key;
use crate::model::DeclaredMachine;

/// Reports identical or nested spool directories on the same host.
pub(super) fn check_spool_dir_conflicts(agents: &[AgentConfigDraft<'_>]) {
    let spools = agents
        .iter()
        .filter_map(|agent| agent.node.machine().zip(agent.spool.as_ref().ok()));

    for (machine, mut spools) in group_by_key(spools) {
        // Paths sort by component, so a directory immediately precedes its descendants.
        spools.sort_by(|a, b| a.settings.dir.cmp(&b.settings.dir));

        let mut outer: Option<&SpoolSettingsDraft<'_>> = None;
        for spool in spools {
            if let Some(outer) = outer
                && spool.settings.dir.starts_with(&outer.settings.dir)
            {
                report_spool_dir_conflict(spool, outer, &machine);
            } else {
                outer = Some(spool);
            }
        }
    }
}

/// Reports a consumer whose spool directory belongs to another node on the same host. Nested directories
/// stay valid for consumers, because released versions run them.
pub(super) fn check_consumer_spool_dirs(drafts: &MeshDraft<'_>) {
    let mut owners = HashMap::new();
    for agent in &drafts.agents.valid_nodes {
        if let Some(machine) = agent.node.machine()
            && let Ok(spool) = &agent.spool
        {
            owners.insert((machine, &spool.settings.dir), spool);
        }
    }

    for consumer in &drafts.consumers.valid_nodes {
        let Some(machine) = consumer.node.machine() else {
            continue;
        };
        let Some(spool) = &consumer.spool else { continue };

        if let Some(owner) = owners.insert((machine.clone(), &spool.settings.dir), spool) {
            report_spool_dir_conflict(spool, owner, &machine);
        }
    }
}

fn report_spool_dir_conflict(
    spool: &SpoolSettingsDraft<'_>,
    outer: &SpoolSettingsDraft<'_>,
    machine: &DeclaredMachine,
) {
    let relation = if spool.settings.dir == outer.settings.dir {
        "is"
    } else {
        "is inside"
    };
    let dir = spool.settings.dir.display();
    let mut message =
        format!("the spool directory {dir} {relation} the one used by {}", outer.dir_value.location());
    let mut fix = "use a separate directory for each spool".to_owned();

    if *machine == DeclaredMachine::Unnamed {
        message.push_str("; nodes without `host` are assumed to share a host");
        fix.push_str(", or set `host` on each node");
    }

    spool.dir_value.report_conflict(message, fix);
}

#[cfg(test)]
mod tests {
    use crate::tests::assert_errors;

    fn two_agents_yaml(a: &str, b: &str) -> String {
        let listen = |port| format!("listen: {{ stomp: 127.0.0.1:{port} }}");
        format!("mesh: m\nagents:\n  a: {{ {}, {a} }}\n  b: {{ {}, {b} }}\n", listen(1), listen(2))
    }

    #[test]
    fn two_spools_in_one_directory_are_an_error() {
        let message = "nodes without `host` are assumed to share a host; use a separate directory for each spool, or set \
                    `host` on each node";
        assert_errors(
            &two_agents_yaml("spool: { dir: /s/x }", "spool: { dir: /s//x/. }"),
            &format!(
                "line 4: agents.b.spool.dir: the spool directory /s//x/. is the one used by agents.a.spool.dir on \
                 line 3; {message}"
            ),
        );
        assert_errors(
            &two_agents_yaml("region: x", "spool: { dir: /var/lib/packetboat/a }"),
            &format!(
                "line 4: agents.b.spool.dir: the spool directory /var/lib/packetboat/a is the one used by agents.a on \
                 line 3; {message}"
            ),
        );
        assert_errors(
            &two_agents_yaml("host: h, spool: { dir: /s }", "host: h, spool: { dir: /s }"),
            "line 4: agents.b.spool.dir: the spool directory /s is the one used by agents.a.spool.dir on line 3; use \
             a separate directory for each spool",
        );

        assert!(
            crate::Topology::parse(&two_agents_yaml(
                "host: x, spool: { dir: /s }",
                "host: y, spool: { dir: /s }"
            ))
            .is_ok()
        );
    }

    #[test]
    fn a_spool_inside_another_is_an_error() {
        assert_errors(
            &two_agents_yaml("host: h, spool: { dir: /s/a/b }", "host: h, spool: { dir: /s }"),
            "line 3: agents.a.spool.dir: the spool directory /s/a/b is inside the one used by agents.b.spool.dir on \
             line 4; use a separate directory for each spool",
        );

        assert!(
            crate::Topology::parse(&two_agents_yaml(
                "host: h, spool: { dir: /s/a }",
                "host: h, spool: { dir: /s/ab }"
            ))
            .is_ok()
        );
    }

    #[test]
    fn a_ring_consumer_needs_its_own_spool_directory() {
        let text = |host| {
            format!(
                "mesh: m
brokers: {{ mq: {{ urls: [stomp://mq] }} }}
agents: {{ a: {{ host: h, spool: {{ dir: /s }} }} }}
consumers: {{ c: {{ host: {host}, from: mq, graphite: {{ ring: [x:1, y:1] }}, spool: {{ dir: /s }} }} }}"
            )
        };

        assert_errors(
            &text("h"),
            "line 4: consumers.c.spool.dir: the spool directory /s is the one used by agents.a.spool.dir on line 3; use \
             a separate directory for each spool",
        );
        crate::Topology::parse(&text("other")).unwrap();
    }
}
