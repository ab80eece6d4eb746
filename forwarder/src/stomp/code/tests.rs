use fastrand::Rng;

use super::budget::Budget;
use super::*;
use crate::series_code::tests::{for_each_seed, mutate, round, text};

/// A SEND as a node writes it.
fn send(number: u32, body: &[u8]) -> Vec<u8> {
    let ms = 1_800_000_000_000 + u64::from(number) * 250;
    let length = body.len();
    let head = format!(
        "SEND\npersistent:true\ncontent-type:text/plain\nreceipt:{number}\npacketboat-wire:1\npacketboat-mesh:acme\n\
         packetboat-origin:us-east\npacketboat-epoch:07c1a90f3b5e4d2280aa61f0037d9b4c\npacketboat-seq:{number}-{number}\n\
         packetboat-count:50\npacketboat-accepted:{ms}-{ms}\npacketboat-hops:us-east\ncontent-encoding:series\n\
         content-length:{length}\ndestination:/queue/graphite\n\n"
    );
    [head.as_bytes(), body, b"\0"].concat()
}

fn any_frame(rng: &mut Rng) -> Vec<u8> {
    let characters = (0..rng.usize(..400)).map(|_| rng.choice(b"000199,-:ab\n\xff").unwrap());
    let mut head: Vec<u8> = b"SEND".iter().chain(characters).copied().collect();
    head.extend(rng.u128(..).to_string().bytes());
    [&head[..], b"\n\n", &text(rng), b"\0"].concat()
}

/// Checks that `frame` round-trips, and returns its encoded size.
fn pass(frame: &[u8], from: &mut FrameCode, to: &mut FrameCode) -> usize {
    let mut encoded = Vec::new();
    from.put(frame, &mut encoded);
    assert!(is_coded(&encoded));

    for end in [1, 2, 3, encoded.len() - 1] {
        assert_eq!(to.take(&encoded[..end]), Ok(None));
    }

    let restored = to.take(&[&encoded[..], b"\nnext"].concat()).unwrap().unwrap();
    assert_eq!(restored.frame, frame);
    assert_eq!(restored.code_bytes, encoded.len());
    encoded.len()
}

/// The two ends of a connection.
#[derive(Default)]
struct Link {
    sender: FrameCode,
    receiver: FrameCode,
    sent: u32,
}

impl Link {
    /// Sends a batch and its receipt. Returns their total encoded size.
    fn carry(&mut self, lines: &[u8]) -> usize {
        self.sent += 1;
        let receipt = format!("RECEIPT\nreceipt-id:{}\n\n\0", self.sent);

        let send_bytes = pass(&send(self.sent, lines), &mut self.sender, &mut self.receiver);
        let receipt_bytes = pass(receipt.as_bytes(), &mut self.receiver, &mut self.sender);
        send_bytes + receipt_bytes
    }

    fn carry_round(&mut self, hosts: u32, interval: u32) -> usize {
        let mut total_bytes = 0;
        for host in 0..hosts {
            total_bytes += self.carry(&round(host..host + 1, interval));
        }
        total_bytes
    }
}

#[test]
fn any_frames_round_trip_in_both_directions() {
    for_each_seed(|rng| {
        let mut ends = [FrameCode::default(), FrameCode::default()];
        for _ in 0..8 {
            rng.shuffle(&mut ends);
            let [from, to] = &mut ends;
            pass(&any_frame(rng), from, to);
        }
    });
}

#[test]
fn the_heads_of_a_send_and_its_receipt_take_few_bytes() {
    let mut link = Link::default();
    let sizes = [(); 3].map(|()| link.carry(b""));
    assert!(sizes[2] <= 45, "{sizes:?}");
}

#[test]
fn a_frame_that_is_too_long_stays_as_it_is() {
    let frame = send(1, &[b'x'; BATCH_RAW_BYTES_MAX + 1]);
    let mut out = Vec::new();

    FrameCode::default().put(&frame, &mut out);
    assert_eq!(out, frame);
}

#[test]
fn a_table_grows_with_its_grants() {
    let mut link = Link::default();
    let sizes = [0, 1, 2].map(|interval| link.carry_round(100, interval));
    assert!(sizes[2] < sizes[0] / 5, "{sizes:?}");

    let Link { sender, receiver, .. } = link;
    assert!(receiver.decoder.room() <= receiver.decoder.table_bytes() / 2);
    assert_eq!(sender.encoder.room() + sender.granted, receiver.decoder.room());
}

#[test]
fn a_sender_that_exhausts_its_grant_gets_much_more_at_once() {
    let mut link = Link::default();
    for _ in 0..3 {
        link.carry(&round(0..10, 0));
    }

    assert!(link.receiver.decoder.room() > 4 * link.receiver.decoder.table_bytes());
}

#[test]
fn all_tables_together_stay_within_their_budget_and_return_it() {
    const BYTES: usize = 300_000;
    static SMALL: Budget = Budget::new(BYTES);

    for is_sender in [true, false, true] {
        let mut links = [Link::default(), Link::default()];
        for link in &mut links {
            if is_sender {
                link.sender.encoder_share = SMALL.share();
            } else {
                link.receiver.decoder_share = SMALL.share();
            }
            link.carry_round(25, 0);
            link.carry_round(25, 1);
        }

        let dictionary_bytes: usize = links.iter().map(|link| link.receiver.decoder.table_bytes()).sum();
        assert!((BYTES / 2..=BYTES).contains(&dictionary_bytes), "{dictionary_bytes}");
    }
}

#[test]
fn a_peer_that_ignores_its_grants_is_rejected() {
    let mut link = Link::default();
    let mut encoded = Vec::new();

    link.sender.granted = usize::MAX;
    link.sender.put(&send(1, b"a 1 1\n"), &mut encoded);

    assert_eq!(link.receiver.take(&encoded), Err(SeriesError::TableFull));
}

#[test]
fn a_corrupt_frame_never_becomes_another_one() {
    for_each_seed(|rng| {
        let mut link = Link::default();
        let frame = any_frame(rng);
        let mut encoded = Vec::new();
        link.carry(&text(rng));

        link.sender.put(&frame, &mut encoded);
        mutate(&mut encoded, rng);

        if let Ok(Some(restored)) = link.receiver.take(&encoded) {
            assert_eq!(restored.frame, frame);
        }
    });
}
