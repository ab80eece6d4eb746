use fastrand::Rng;

use super::budget::DictionaryMemoryBudget;
use super::*;
use crate::series_codec::tests::{corrupt, for_each_seed, host_reports, random_input};

/// A SEND as a node writes it.
fn send_frame(number: u32, body: &[u8]) -> Vec<u8> {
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

fn random_frame(rng: &mut Rng) -> Vec<u8> {
    let characters = (0..rng.usize(..400)).map(|_| rng.choice(b"000199,-:ab\n\xff").unwrap());
    let mut head: Vec<u8> = b"SEND".iter().chain(characters).copied().collect();
    head.extend(rng.u128(..).to_string().bytes());
    [&head[..], b"\n\n", &random_input(rng), b"\0"].concat()
}

/// Checks that `frame` round-trips, and returns its encoded size.
fn assert_round_trip(frame: &[u8], from: &mut DictionaryFrameCodec, to: &mut DictionaryFrameCodec) -> usize {
    let mut encoded = Vec::new();
    from.encode_frame(frame, &mut encoded);
    assert!(is_encoded_frame(&encoded));

    for end in [1, 2, 3, encoded.len() - 1] {
        assert_eq!(to.decode_frame(&encoded[..end]), Ok(None));
    }

    let restored = to.decode_frame(&[&encoded[..], b"\nnext"].concat()).unwrap().unwrap();
    assert_eq!(restored.frame, frame);
    assert_eq!(restored.encoded_bytes, encoded.len());
    encoded.len()
}

/// The two ends of a connection.
#[derive(Default)]
struct FrameCodecPair {
    sender: DictionaryFrameCodec,
    receiver: DictionaryFrameCodec,
    sent_batches: u32,
}

impl FrameCodecPair {
    /// Sends a batch and its receipt. Returns their total encoded size.
    fn send_batch(&mut self, lines: &[u8]) -> usize {
        self.sent_batches += 1;
        let receipt = format!("RECEIPT\nreceipt-id:{}\n\n\0", self.sent_batches);

        let send_bytes =
            assert_round_trip(&send_frame(self.sent_batches, lines), &mut self.sender, &mut self.receiver);
        let receipt_bytes = assert_round_trip(receipt.as_bytes(), &mut self.receiver, &mut self.sender);
        send_bytes + receipt_bytes
    }

    fn send_batch_per_host(&mut self, hosts: u32, interval: u32) -> usize {
        let mut total_bytes = 0;
        for host in 0..hosts {
            total_bytes += self.send_batch(&host_reports(host..host + 1, interval));
        }
        total_bytes
    }
}

#[test]
fn any_frames_round_trip_in_both_directions() {
    for_each_seed(|rng| {
        let mut ends = [DictionaryFrameCodec::default(), DictionaryFrameCodec::default()];
        for _ in 0..8 {
            rng.shuffle(&mut ends);
            let [from, to] = &mut ends;
            assert_round_trip(&random_frame(rng), from, to);
        }
    });
}

#[test]
fn the_heads_of_a_send_and_its_receipt_take_few_bytes() {
    let mut link = FrameCodecPair::default();
    let sizes = [(); 3].map(|()| link.send_batch(b""));
    assert!(sizes[2] <= 45, "{sizes:?}");
}

#[test]
fn a_frame_that_is_too_long_stays_as_it_is() {
    let frame = send_frame(1, &[b'x'; MAX_BATCH_RAW_BYTES + 1]);
    let mut out = Vec::new();

    DictionaryFrameCodec::default().encode_frame(&frame, &mut out);
    assert_eq!(out, frame);
}

#[test]
fn a_dictionary_grows_with_its_grants() {
    let mut link = FrameCodecPair::default();
    let sizes = [0, 1, 2].map(|interval| link.send_batch_per_host(100, interval));
    assert!(sizes[2] < sizes[0] / 5, "{sizes:?}");

    let FrameCodecPair { sender, receiver, .. } = link;
    assert!(receiver.decoder.free_bytes() <= receiver.decoder.dictionary_bytes() / 2);
    assert_eq!(sender.encoder.free_bytes() + sender.unused_grant_bytes, receiver.decoder.free_bytes());
}

#[test]
fn a_sender_that_exhausts_its_grant_gets_much_more_at_once() {
    let mut link = FrameCodecPair::default();
    for _ in 0..3 {
        link.send_batch(&host_reports(0..10, 0));
    }

    assert!(link.receiver.decoder.free_bytes() > 4 * link.receiver.decoder.dictionary_bytes());
}

#[test]
fn all_dictionaries_together_stay_within_their_budget_and_return_it() {
    const BYTES: usize = 300_000;
    static SMALL: DictionaryMemoryBudget = DictionaryMemoryBudget::new(BYTES);

    for is_sender in [true, false, true] {
        let mut links = [FrameCodecPair::default(), FrameCodecPair::default()];
        for link in &mut links {
            if is_sender {
                link.sender.encoder_reservation = SMALL.new_reservation();
            } else {
                link.receiver.decoder_reservation = SMALL.new_reservation();
            }
            link.send_batch_per_host(25, 0);
            link.send_batch_per_host(25, 1);
        }

        let dictionary_bytes: usize = links
            .iter()
            .map(|link| link.receiver.decoder.dictionary_bytes())
            .sum();
        assert!((BYTES / 2..=BYTES).contains(&dictionary_bytes), "{dictionary_bytes}");
    }
}

#[test]
fn a_peer_that_ignores_its_grants_is_rejected() {
    let mut link = FrameCodecPair::default();
    let mut encoded = Vec::new();

    link.sender.unused_grant_bytes = usize::MAX;
    link.sender.encode_frame(&send_frame(1, b"a 1 1\n"), &mut encoded);

    assert_eq!(link.receiver.decode_frame(&encoded), Err(SeriesDecodeError::DictionaryFull));
}

#[test]
fn a_corrupt_frame_never_becomes_another_one() {
    for_each_seed(|rng| {
        let mut link = FrameCodecPair::default();
        let frame = random_frame(rng);
        let mut encoded = Vec::new();
        link.send_batch(&random_input(rng));

        link.sender.encode_frame(&frame, &mut encoded);
        corrupt(&mut encoded, rng);

        if let Ok(Some(restored)) = link.receiver.decode_frame(&encoded) {
            assert_eq!(restored.frame, frame);
        }
    });
}
