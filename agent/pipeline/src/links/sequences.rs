//! Decides which links of a node draw their batch sequence numbers from the same sequence. No I/O.
//!
//! Brokers have a per-message cost, and only consecutively numbered batches can share a message, so each link to a
//! broker gets its own sequence. A batch has one sequence number for all its links, so links that share a batch share a
//! sequence. All queues of a link also share a sequence, because the next hop tracks only a few sequences per origin.
//!
//! The shards of all rings share a sequence that no other link uses. Otherwise a node that receives all metrics would
//! see the shards' sequence numbers as gaps.

/// The sequence of the links that need no dedicated sequence.
const DEFAULT_SEQUENCE: u8 = 0;
/// The highest sequence index. Every node tracks at least four epochs per origin, so additional links reuse sequences.
const MAX_SEQUENCE_INDEX: u8 = 3;

/// The kind of next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LinkTargetKind {
    Broker,
    Shard,
    Other,
}

/// Returns the sequence index of each link. Each item of `link_sets` lists links that receive the same batches.
pub(super) fn assign_link_sequences(
    next_hops: &[LinkTargetKind],
    link_sets: impl Iterator<Item = Vec<usize>>,
) -> Vec<u8> {
    let groups = group_links_sharing_batches(next_hops.len(), link_sets);

    // If there are shards, the highest sequence is reserved for them.
    let has_shards = next_hops.contains(&LinkTargetKind::Shard);
    let max_broker_sequence = if has_shards {
        MAX_SEQUENCE_INDEX - 1
    } else {
        MAX_SEQUENCE_INDEX
    };

    let mut group_sequences = vec![DEFAULT_SEQUENCE; groups.len()];
    let mut broker_sequence = 0;
    for (&group, next_hop) in groups.iter().zip(next_hops) {
        match next_hop {
            LinkTargetKind::Shard => group_sequences[group] = MAX_SEQUENCE_INDEX,
            LinkTargetKind::Broker if group_sequences[group] == DEFAULT_SEQUENCE => {
                // Round robin, starting at 1.
                broker_sequence = broker_sequence % max_broker_sequence + 1;
                group_sequences[group] = broker_sequence;
            }
            LinkTargetKind::Broker | LinkTargetKind::Other => {}
        }
    }

    groups.iter().map(|&group| group_sequences[group]).collect()
}

/// Finds the connected components: links that share batches, directly or transitively, form one group. Returns the
/// group of each link.
fn group_links_sharing_batches(link_count: usize, link_sets: impl Iterator<Item = Vec<usize>>) -> Vec<usize> {
    let mut groups: Vec<usize> = (0..link_count).collect();
    for links in link_sets {
        for pair in links.windows(2) {
            let target_group = groups[pair[0]];
            let merged_group = groups[pair[1]];
            for group in &mut groups {
                if *group == merged_group {
                    *group = target_group;
                }
            }
        }
    }
    groups
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character of `links` is a link: `b` leads to a broker, and `s` to a shard.
    fn sequences_for(links: &str, sets: &[&[usize]]) -> Vec<u8> {
        let parse_next_hop = |letter| match letter {
            'b' => LinkTargetKind::Broker,
            's' => LinkTargetKind::Shard,
            _ => LinkTargetKind::Other,
        };
        let next_hops: Vec<_> = links.chars().map(parse_next_hop).collect();
        assign_link_sequences(&next_hops, sets.iter().map(|set| set.to_vec()))
    }

    #[test]
    fn a_link_to_a_broker_shares_its_numbers_only_with_links_that_share_its_batches() {
        assert_eq!(sequences_for("bb", &[&[0], &[1]]), [1, 2], "a link with `match`");
        assert_eq!(sequences_for("bb", &[&[0, 1]]), [1, 1], "two links that get everything");
        assert_eq!(
            sequences_for("bb-", &[&[0, 2], &[1, 2]]),
            [1, 1, 1],
            "subscribers get the batches of both"
        );
        assert_eq!(sequences_for("ss-bbb", &[]), [3, 3, 0, 1, 2, 1], "a ring beside other links");
        assert_eq!(sequences_for("b", &[&[0], &[0]]), [1], "two queues");
        assert_eq!(sequences_for("bbbbb", &[&[0], &[1], &[2], &[3], &[4]]), [1, 2, 3, 1, 2], "many brokers");
    }
}
