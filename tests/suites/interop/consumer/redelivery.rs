//! Some brokers drop a message that is requeued too often. However long a database rejects writes, the consumer must
//! not requeue a message on every retry.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tests::clients::stomp::Stomp;
use tests::deployment::consumer_group::LIMIT;
use tests::packetboat::Packetboat;
use tests::points::now_seconds;
use tests::ports::Port;
use tests::scratch::Scratch;
use tests::servers::broker::{Broker, Kind, fresh_queue, passcode_file, topology_entry};
use tests::wait::{until, when};

/// More attempts than the queue's delivery limit allows.
const REFUSALS: usize = 4;
const MESSAGES: usize = 300;

/// A remote write database whose disk starts out full: it responds to the first [`REFUSALS`] writes with 500.
struct FullDatabase {
    address: SocketAddr,
    refusals: Arc<AtomicUsize>,
}

impl FullDatabase {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let rejections = Arc::new(AtomicUsize::new(0));
        let database = Self { address, refusals: Arc::clone(&rejections) };

        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let rejections = Arc::clone(&rejections);
                std::thread::spawn(move || {
                    let stream = stream.unwrap();
                    while answer(&stream, &rejections).is_some() {}
                });
            }
        });

        database
    }
}

/// Responds to one request. Returns `None` when the connection closes.
fn answer(mut stream: &TcpStream, rejections: &AtomicUsize) -> Option<()> {
    let mut reader = BufReader::new(stream);
    let mut content_length = 0;
    loop {
        let mut line = String::new();
        if reader.read_line(&mut line).ok()? == 0 {
            return None;
        }
        if let Some(value) = line.to_ascii_lowercase().strip_prefix("content-length:") {
            content_length = value.trim().parse().unwrap();
        }
        if line == "\r\n" {
            break;
        }
    }

    let mut body = vec![0; content_length];
    reader.read_exact(&mut body).ok()?;

    let status = match snap::raw::Decoder::new().decompress_vec(&body) {
        Err(_) => "400 Bad Request",
        Ok(_) if rejections.load(Ordering::Relaxed) < REFUSALS => {
            rejections.fetch_add(1, Ordering::Relaxed);
            "500 Internal Server Error"
        }
        Ok(_) => "204 No Content",
    };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").ok()
}

/// The queue drops a message that is requeued twice.
#[test]
fn while_a_database_refuses_everything_no_message_comes_back() {
    let scratch = Scratch::new("returns");
    let http = Port::free();
    let database = FullDatabase::start();
    let mut broker = Broker::start(Kind::RabbitMq);
    broker.control(&["set_policy", "strict", ".*", "{\"delivery-limit\": 1}", "--apply-to", "queues"]);

    let queue = fresh_queue("returns");
    let text = format!(
        "mesh: test\nself_metrics: off\nqueue: {queue}\nbrokers:\n{}    headers: {{ send: {{ x-queue-type: quorum }}, \
         subscribe: {{ x-queue-type: quorum }} }}\nconsumers:\n  p:\n    from: mq\n    to: \
         \"prometheus+http://{}\"\n    listen: {{ http: \"{}\" }}\n",
        topology_entry("mq", broker.address(), &passcode_file(&scratch)),
        database.address,
        http.address(),
    );
    let topology = scratch.write("topology.yaml", &text);
    let consumer = Packetboat::consumer("p", &topology, http.address(), &scratch);

    let send = |session: &mut Stomp, body: &str| {
        let headers = [
            ("destination", queue.as_str()),
            ("x-queue-type", "quorum"),
            ("persistent", "true"),
            ("receipt", "sent"),
        ];
        session.write("SEND", &headers, body.as_bytes())
    };
    // RabbitMQ closes the session of a producer while a new quorum queue has no leader.
    until(LIMIT, "a queue that takes messages", || {
        let mut session = broker.connect();
        send(&mut session, "")?;
        session.read_receipt()
    });

    let mut producer = broker.connect();
    for number in 0..MESSAGES {
        send(&mut producer, &format!("m{number} 1 {}", now_seconds())).unwrap();
    }
    // RabbitMQ may lose messages of a session that ends before their receipts.
    for _ in 0..MESSAGES {
        producer.read_receipt().unwrap();
    }
    producer.disconnect().unwrap();

    until(LIMIT, "every message in the database", || {
        let delivered = consumer.metrics().sum("packetboat_delivered_metrics_total");
        when(delivered == Some(MESSAGES as f64), format!("{delivered:?}"))
    });
    assert_eq!(database.refusals.load(Ordering::Relaxed), REFUSALS);
}
