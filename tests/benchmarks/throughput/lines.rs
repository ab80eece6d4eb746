//! Generates collectd-style benchmark input: 500 hosts with 20 metrics each, averaging 58 bytes per line. Lines are
//! generated in advance, so the producer only has to write them.

use std::io::Write as _;

const HOSTS: usize = 500;
const FIRST_TIMESTAMP: usize = 1_700_000_000;
/// The approximate size of one write.
const CHUNK_BYTES: usize = 128 * 1024;
/// The destination of messages, unless another queue is given.
pub(crate) const QUEUE: &str = "/queue/graphite";

/// How the values of a metric change.
#[derive(Clone, Copy)]
enum ValuePattern {
    /// Anywhere between 0 and 100, with three decimals.
    Percent,
    /// Grows, with a different step for each series.
    Counter,
    /// A number of bytes with ten digits, of which the last four change.
    Bytes,
    /// A small number that changes.
    Small,
    /// Always 0.
    Zero,
}

const METRICS: [(&str, ValuePattern); 20] = [
    ("cpu.percent-user", ValuePattern::Percent),
    ("cpu.percent-system", ValuePattern::Percent),
    ("cpu.percent-idle", ValuePattern::Percent),
    ("load.shortterm", ValuePattern::Percent),
    ("load.midterm", ValuePattern::Percent),
    ("df.root.percent-used", ValuePattern::Percent),
    ("memory.used", ValuePattern::Bytes),
    ("memory.cached", ValuePattern::Bytes),
    ("memory.free", ValuePattern::Bytes),
    ("swap.used", ValuePattern::Zero),
    ("processes.blocked", ValuePattern::Zero),
    ("disk.vda.read-ops", ValuePattern::Counter),
    ("disk.vda.write-ops", ValuePattern::Counter),
    ("disk.vda.io-time", ValuePattern::Counter),
    ("net.eth0.rx-octets", ValuePattern::Counter),
    ("net.eth0.tx-octets", ValuePattern::Counter),
    ("net.eth0.rx-packets", ValuePattern::Counter),
    ("net.eth0.tx-packets", ValuePattern::Counter),
    ("uptime.seconds", ValuePattern::Counter),
    ("tcp.conns-estab", ValuePattern::Small),
];
const SERIES: usize = HOSTS * METRICS.len();
/// A name ends in the number of its series.
const SERIES_DIGITS: usize = 6;

/// Bytes that are written in chunks. Each chunk consists of whole messages, or of whole lines in plaintext.
#[derive(Debug)]
pub(crate) struct BenchPayload {
    bytes: Vec<u8>,
    chunks: Vec<PayloadChunk>,
    lines_per_message: usize,
}

/// The part of a payload that goes into one write.
#[derive(Debug, Clone, Copy)]
struct PayloadChunk {
    end: usize,
    messages: usize,
}

impl BenchPayload {
    /// `lines` lines of plaintext.
    pub(crate) fn plaintext(lines: usize) -> Self {
        Self::new(1, lines, append_line)
    }

    /// `lines` lines in SENDs of `lines_per_message`, each with a receipt.
    pub(crate) fn stomp(lines: usize, lines_per_message: usize) -> Self {
        Self::stomp_for_queue(QUEUE, lines, lines_per_message)
    }

    /// As [`BenchPayload::stomp`], to the queue of a broker.
    pub(crate) fn stomp_for_queue(queue: &str, lines: usize, lines_per_message: usize) -> Self {
        Self::new(lines_per_message, lines / lines_per_message, |number, buffer| {
            let mut body = Vec::new();
            for line in number * lines_per_message..(number + 1) * lines_per_message {
                append_line(line, &mut body);
            }
            append_send_frame(queue, number, &body, buffer);
        })
    }

    /// `lines` lines with long tagged names and random values.
    pub(crate) fn tagged(lines: usize) -> Self {
        let mut random = fastrand::Rng::with_seed(1);
        let values: Vec<f64> = (0..lines).map(|_| random.f64() * 1000.0).collect();
        Self::new(1, lines, |number, buffer| append_tagged_line(number, values[number], buffer))
    }

    /// The average over the whole payload.
    pub(crate) fn bytes_per_line(&self) -> f64 {
        let messages: usize = self.chunks.iter().map(|chunk| chunk.messages).sum();
        self.bytes.len() as f64 / (messages * self.lines_per_message) as f64
    }

    fn new(lines_per_message: usize, messages: usize, append: impl Fn(usize, &mut Vec<u8>)) -> Self {
        let mut payload = Self { bytes: Vec::new(), chunks: Vec::new(), lines_per_message };
        let mut chunk_start = 0;
        let mut chunk_messages = 0;

        for number in 0..messages {
            append(number, &mut payload.bytes);
            chunk_messages += 1;

            let end = payload.bytes.len();
            let is_last = number + 1 == messages;
            if end - chunk_start >= CHUNK_BYTES || is_last {
                payload.chunks.push(PayloadChunk { end, messages: chunk_messages });
                chunk_start = end;
                chunk_messages = 0;
            }
        }

        payload
    }

    /// Lines in each message; 1 in plaintext.
    pub(crate) fn lines_per_message(&self) -> usize {
        self.lines_per_message
    }

    /// Repeats the chunks until they have at least `lines` lines in total. Each chunk comes with its number
    /// of messages.
    pub(crate) fn chunks(&self, lines: usize) -> impl Iterator<Item = (&[u8], usize)> {
        let ends = self.chunks.iter().map(|chunk| chunk.end);
        let starts = std::iter::once(0).chain(ends);
        let mut chunks = starts.zip(&self.chunks).cycle();
        let mut remaining_messages = lines.div_ceil(self.lines_per_message);

        std::iter::from_fn(move || {
            if remaining_messages == 0 {
                return None;
            }

            let (start, chunk) = chunks.next()?;
            remaining_messages = remaining_messages.saturating_sub(chunk.messages);
            Some((&self.bytes[start..chunk.end], chunk.messages))
        })
    }

    /// Cycles through the lines of a plaintext payload indefinitely.
    pub(crate) fn lines(&self) -> impl Iterator<Item = &[u8]> {
        self.bytes.split_inclusive(|&byte| byte == b'\n').cycle()
    }
}

/// Counts the lines of a message body. The last line may lack its LF.
pub(crate) fn count_body_lines(body: &[u8]) -> u64 {
    let line_feeds = memchr::memchr_iter(b'\n', body).count() as u64;
    match body.last() {
        None | Some(b'\n') => line_feeds,
        Some(_) => line_feeds + 1,
    }
}

pub(crate) fn append_send_frame(queue: &str, number: usize, body: &[u8], buffer: &mut Vec<u8>) {
    let length = body.len();
    let head =
        format!("SEND\ndestination:{queue}\npersistent:true\nreceipt:{number}\ncontent-length:{length}\n\n");
    buffer.extend_from_slice(head.as_bytes());
    buffer.extend_from_slice(body);
    buffer.push(0);
}

/// Appends a line for series `number % SERIES`. The timestamp advances by one second after each pass over all series.
pub(crate) fn append_line(number: usize, buffer: &mut Vec<u8>) {
    let series = number % SERIES;
    let tick = number / SERIES;
    let (name, kind) = METRICS[series % METRICS.len()];

    let noise = splitmix_hash(number);
    let value = match kind {
        ValuePattern::Percent => format!("{}.{:03}", noise / 1000 % 100, noise % 1000),
        ValuePattern::Counter => (series * 7919 + tick * (series % 977 + 1) * 10 + noise % 8).to_string(),
        ValuePattern::Bytes => {
            (4_000_000_000 + splitmix_hash(series) % 1_000_000 * 1000 + noise % 10_000).to_string()
        }
        ValuePattern::Small => (100 + noise % 64).to_string(),
        ValuePattern::Zero => "0".to_owned(),
    };

    let host = series / METRICS.len();
    let timestamp = FIRST_TIMESTAMP + tick;
    writeln!(buffer, "bench.host{host:04}.{name}.c{series:0SERIES_DIGITS$} {value} {timestamp}")
        .unwrap_or_else(|_| unreachable!());
}

/// Appends a line with tags, for one of ten metrics of one of a thousand pods.
fn append_tagged_line(number: usize, value: f64, buffer: &mut Vec<u8>) {
    const NAMES: [&str; 10] = [
        "http.server.request.duration",
        "http.server.active_requests",
        "http.client.request.duration",
        "process.cpu.utilization",
        "process.memory.usage",
        "db.client.connections.usage",
        "jvm.gc.duration",
        "messaging.publish.duration",
        "rpc.server.duration",
        "system.network.io",
    ];

    let series = number % SERIES;
    let tick = number / SERIES;
    let name = NAMES[series % NAMES.len()];
    let pod = series / NAMES.len();
    let service = pod % 40;
    let node = pod % 97;
    let instance = splitmix_hash(pod) % 0x1_0000_0000;
    let timestamp = FIRST_TIMESTAMP + tick;

    writeln!(
        buffer,
        "{name};datacenter=us-east-1;environment=production;host=node-{node:03}.us-east-1.example.net;\
         instance={instance:08x};namespace=shop;pod=service-{service:02}-{instance:08x};service=service-{service:02};\
         version=v2.{}.{} {value:.6} {timestamp}",
        service % 7,
        node % 5
    )
    .unwrap_or_else(|_| unreachable!());
}

/// Recovers the number that was passed to [`append_line`] to generate this line.
pub(crate) fn parse_line_number(line: &[u8]) -> Option<usize> {
    let name_end = memchr::memchr(b' ', line)?;
    let timestamp_at = memchr::memrchr(b' ', line)? + 1;
    line_number_of_sample(&line[..name_end], parse_digits(&line[timestamp_at..])?)
}

/// As [`parse_line_number`], for a name and a timestamp that are already parsed.
pub(crate) fn line_number_of_sample(name: &[u8], timestamp: usize) -> Option<usize> {
    let series_start = name.len().checked_sub(SERIES_DIGITS)?;
    let series = parse_digits(name.get(series_start..)?)?;
    let tick = timestamp.checked_sub(FIRST_TIMESTAMP)?;
    Some(tick * SERIES + series)
}

fn parse_digits(text: &[u8]) -> Option<usize> {
    let mut number = 0;
    for byte in text {
        if !byte.is_ascii_digit() {
            return None;
        }
        number = number * 10 + usize::from(byte - b'0');
    }
    Some(number)
}

/// Hashes a number with the splitmix64 finalizer.
fn splitmix_hash(number: usize) -> usize {
    let mut bits = (number as u64).wrapping_add(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    usize::try_from((bits ^ (bits >> 31)) >> 16).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_hold_whole_lines_and_enough_of_them() {
        let payload = BenchPayload::plaintext(10_000);
        let chunks: Vec<_> = payload.chunks(25_000).collect();
        let lines: usize = chunks.iter().map(|(_, lines)| lines).sum();
        assert!((25_000..30_000).contains(&lines), "{lines}");
        for (bytes, lines) in chunks {
            assert_eq!(bytes.iter().filter(|&&byte| byte == b'\n').count(), lines);
            assert_eq!(bytes.last(), Some(&b'\n'));
        }
    }

    #[test]
    fn a_line_is_as_long_as_those_of_a_real_fleet() {
        let payload = BenchPayload::plaintext(SERIES);
        let bytes = payload.bytes.len() / SERIES;
        assert!((55..=62).contains(&bytes), "{bytes} bytes a line");
    }

    #[test]
    fn a_tagged_line_is_long() {
        let bytes = BenchPayload::tagged(100).bytes_per_line();
        assert!((200.0..300.0).contains(&bytes), "{bytes} bytes a line");
    }

    #[test]
    fn a_line_contains_its_number() {
        for number in [0, 1, SERIES - 1, SERIES, 3 * SERIES + 77] {
            let mut line = Vec::new();
            append_line(number, &mut line);
            assert_eq!(parse_line_number(line.trim_ascii_end()), Some(number));
        }
        for line in ["", "a b", "bench.c000001 1 x", "short 1 1700000000", "bench.c000001 1 1699999999"] {
            assert_eq!(parse_line_number(line.as_bytes()), None, "{line}");
        }
    }

    #[test]
    fn a_message_is_a_frame_with_its_lines() {
        let payload = BenchPayload::stomp(4, 2);
        let frames: Vec<_> = payload.bytes.split_inclusive(|&byte| byte == 0).collect();
        assert_eq!(frames.len(), 2);

        let text = String::from_utf8_lossy(frames[1]);
        let (head, body) = text.split_once("\n\n").unwrap();
        let body = body.strip_suffix('\0').unwrap();
        assert!(head.starts_with("SEND\n") && head.contains("receipt:1\n"), "{head}");
        assert!(head.ends_with(&format!("content-length:{}", body.len())), "{head}");
        assert_eq!(body.lines().count(), 2);
    }
}
