use std::collections::BTreeMap;

use super::*;

/// The lines to send again, if the first `late_lines` are late and the last `newer_lines` are newer.
fn corrections(lines: &[&str], late_lines: usize, newer_lines: usize) -> Vec<String> {
    let mut values = LastValues::new(0..=u64::MAX);
    for (index, line) in lines.iter().enumerate() {
        let role = if index < late_lines {
            LineRole::Late
        } else if index < lines.len() - newer_lines {
            LineRole::Overtaking
        } else {
            LineRole::Newer
        };
        values.add(format!("{line}\n").as_bytes(), role, &None);
    }
    take_lines(&mut values)
}

fn take_lines(values: &mut LastValues) -> Vec<String> {
    let mut lines = Vec::new();
    for (copy, _) in values
        .take_slices(u64::MAX)
        .into_iter()
        .flat_map(|slice| slice.batches)
    {
        lines.extend(String::from_utf8(copy.content).unwrap().lines().map(str::to_owned));
    }
    lines
}

#[test]
fn the_last_line_of_each_repeated_timestamp_and_of_each_hour_is_sent() {
    assert_eq!(corrections(&["a 100 0", "a 200 0", "a 250 0"], 1, 0), ["a 250 0"]);
    assert_eq!(corrections(&["a;x=1;y=2 100 0", "a;y=2;x=1 250 0"], 1, 0), ["a;y=2;x=1 250 0"]);
    assert_eq!(
        corrections(&["a 1 10", "a 2 20", "a 3 30", "a 4 3600", "a 5 3610"], 2, 0),
        ["a 3 30", "a 5 3610"]
    );
    assert_eq!(corrections(&["a 1 0", "a 2 0", "a 3 60", "a 4 120"], 4, 0), ["a 2 0", "a 4 120"]);
    assert_eq!(corrections(&["a 1 0", "a 2 60", "a 3 0", "a 4 60", "a 5 0"], 5, 0), ["a 4 60", "a 5 0"]);
}

#[test]
fn a_sender_that_rewrites_its_recent_slots_gets_one_line_per_slot() {
    let lines = Vec::from_iter(
        (0..30).flat_map(|report| (0..60).map(move |slot| format!("a {report} {}", 60 * slot))),
    );
    assert_eq!(corrections(&Vec::from_iter(lines.iter().map(String::as_str)), 100, 0), lines[29 * 60..]);
}

#[test]
fn a_series_whose_order_does_not_matter_is_not_sent() {
    assert!(corrections(&["a 1 10", "b 1 10", "b 2 10"], 1, 0).is_empty());
    assert!(corrections(&["a 7 0", "a 7 0", "a 7 3600"], 2, 0).is_empty());
}

#[test]
fn a_newer_line_supersedes_the_last_line_of_its_hour() {
    assert!(corrections(&["a 1 10", "a 2 20", "a 3 30"], 1, 1).is_empty());
}

#[test]
fn a_newer_line_follows_the_lines_that_may_overwrite_it() {
    let mut values = LastValues::new(0..=u64::MAX);
    for (line, role) in
        [("a 1 10\n", LineRole::Late), ("a 2 20\n", LineRole::Overtaking), ("a 3 3600\n", LineRole::Newer)]
    {
        values.add(line.as_bytes(), role, &None);
    }
    assert_eq!(take_lines(&mut values), ["a 2 20"]);
    assert_eq!(take_lines(&mut values), ["a 3 3600"]);
    assert!(!values.has_overwritten_lines());
}

#[test]
fn the_rounds_end_for_a_sender_that_never_pauses() {
    // Several lines per second, sums that are rewritten, and an import that runs through the hours.
    let senders: [fn(i64) -> i64; 3] = [|line| line / 4, |line| line / 10 * 10, |line| 1000 * line];
    for timestamp in senders {
        let mut values = LastValues::new(0..=u64::MAX);
        let mut lines = (0..).map(|number| format!("a {number} {}\n", timestamp(number)));
        let mut add = |values: &mut LastValues, role| {
            lines
                .by_ref()
                .take(23)
                .for_each(|line| values.add(line.as_bytes(), role, &None))
        };

        add(&mut values, LineRole::Late);
        for _ in 0..3 {
            add(&mut values, LineRole::Newer);
            take_lines(&mut values);
            add(&mut values, LineRole::OvertakingCorrection);
        }
        add(&mut values, LineRole::Newer);
        assert!(!values.has_overwritten_lines());
    }
}

#[test]
fn a_backlog_between_the_fresh_lines_of_a_hub_is_no_repetition() {
    for first_lines in [[0, 2000], [2000, 0]] {
        let later_lines = (1..100).flat_map(|step| [2000 + 10 * step, 10 * step]);
        let lines = Vec::from_iter(
            first_lines
                .into_iter()
                .chain(later_lines)
                .map(|time| format!("a {time} {time}")),
        );
        assert_eq!(corrections(&Vec::from_iter(lines.iter().map(String::as_str)), 200, 0), ["a 990 990"]);
    }
}

#[test]
fn without_the_late_lines_any_series_may_be_overwritten() {
    let mut values = LastValues::new(0..=u64::MAX);
    values.unread_until = Some(100);
    for line in ["a 1 60\n", "a 2 120\n", "a 3 180\n"] {
        values.add(line.as_bytes(), LineRole::Overtaking, &None);
    }
    assert_eq!(take_lines(&mut values), ["a 1 60", "a 3 180"]);
}

/// The late lines are written in any order, and the corrections afterwards.
#[test]
fn the_values_are_exact_with_any_amount_of_memory() {
    for seed in 0..test_support::scaled_cases(60) {
        let mut rng = fastrand::Rng::with_seed(seed.into());
        let series_count = rng.choice([1, 10, 300]).unwrap();
        let max_bytes = rng.choice([2000, 1 << 20]).unwrap();
        let slot_seconds = rng.choice([1, 3600, 86_400]).unwrap();

        let mut draw_line = |index: i64| {
            let seconds = [100 * index, index / 3, rng.i64(0..200_000)][rng.usize(..3)];
            format!(
                "a.series.with.a.name.of.the.usual.length.{} {index} {seconds}\n",
                rng.u32(..series_count)
            )
        };
        let lines = Vec::from_iter((0..3000).map(&mut draw_line));
        let mut written = lines.clone();
        rng.shuffle(&mut written);

        let mut partition = Some(LastValues::new(0..=u64::MAX));
        while let Some(mut values) = partition {
            for line in &lines {
                values.add(line.as_bytes(), LineRole::Late, &None);
                if !values.shrink_to(max_bytes) {
                    written.extend(take_lines(&mut values));
                }
            }
            written.extend(take_lines(&mut values));
            partition = values.next_partition();
        }

        let write_to_whisper = |lines: &[String]| {
            let mut whisper = BTreeMap::new();
            for line in lines {
                let [name, value, seconds] = Vec::from_iter(line.split_whitespace())[..] else {
                    panic!("{line}")
                };
                whisper.insert(
                    (name.to_owned(), seconds.parse::<i64>().unwrap() / slot_seconds),
                    value.to_owned(),
                );
            }
            whisper
        };
        assert!(write_to_whisper(&written) == write_to_whisper(&lines), "seed {seed}");
    }
}
