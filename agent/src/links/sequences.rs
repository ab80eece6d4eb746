//! Decides which links of a node draw their batch sequence numbers from the same sequence. No I/O.
//!
//! Brokers have a per-message cost, and only consecutively numbered batches can share a message, so each link to a
//! broker gets its own sequence. A batch has one sequence number for all its links, so links that share a batch share a
//! sequence. All queues of a link also share a sequence, because the next hop tracks only a few sequences per origin.
//!
//! The shards of all rings share a sequence that no other link uses. Otherwise a node that receives all metrics would
//! see the shards' sequence numbers as gaps.

/// The highest sequence index. Every node tracks at least four epochs per origin, so additional links reuse sequences.
const SEQUENCE_MAX: u8 = 3;

/// The kind of next hop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FarEnd {
    Broker,
    Shard,
    Other,
}

/// Returns the sequence index of each link. Each item of `sets` lists links that receive the same batches.
pub(super) fn of_links(far_ends: &[FarEnd], sets: impl Iterator<Item = Vec<usize>>) -> Vec<u8> {
    // Find the connected components: links that share batches, directly or transitively, form one group.
    let mut groups = Vec::from_iter(0..far_ends.len());
    for set in sets {
        for pair in set.windows(2) {
            let (kept, merged) = (groups[pair[0]], groups[pair[1]]);
            groups.iter_mut().filter(|group| **group == merged).for_each(|group| *group = kept);
        }
    }
    let (mut sequence, mut last) = (vec![0; groups.len()], 0);
    let of_brokers = SEQUENCE_MAX - u8::from(far_ends.contains(&FarEnd::Shard));
    for (&group, far_end) in groups.iter().zip(far_ends) {
        match far_end {
            FarEnd::Shard => sequence[group] = SEQUENCE_MAX,
            FarEnd::Broker if sequence[group] == 0 => {
                last = last % of_brokers + 1;
                sequence[group] = last;
            }
            FarEnd::Broker | FarEnd::Other => {}
        }
    }
    groups.iter().map(|&group| sequence[group]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each character of `links` is a link: `b` leads to a broker, and `s` to a shard.
    fn sequence(links: &str, sets: &[&[usize]]) -> Vec<u8> {
        let far_end = |letter| match letter {
            'b' => FarEnd::Broker,
            's' => FarEnd::Shard,
            _ => FarEnd::Other,
        };
        of_links(&Vec::from_iter(links.chars().map(far_end)), sets.iter().map(|set| set.to_vec()))
    }

    #[test]
    fn a_link_to_a_broker_shares_its_numbers_only_with_links_that_share_its_batches() {
        assert_eq!(sequence("bb", &[&[0], &[1]]), [1, 2], "a link with `match`");
        assert_eq!(sequence("bb", &[&[0, 1]]), [1, 1], "two links that get everything");
        assert_eq!(sequence("bb-", &[&[0, 2], &[1, 2]]), [1, 1, 1], "subscribers get the batches of both");
        assert_eq!(sequence("ss-bbb", &[]), [3, 3, 0, 1, 2, 1], "a ring beside other links");
        assert_eq!(sequence("b", &[&[0], &[0]]), [1], "two queues");
        assert_eq!(sequence("bbbbb", &[&[0], &[1], &[2], &[3], &[4]]), [1, 2, 3, 1, 2], "many brokers");
    }
}
