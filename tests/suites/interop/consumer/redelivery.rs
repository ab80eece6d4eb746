//! Some brokers drop a message that is requeued too often. However long a database rejects writes, the consumer must
//! not requeue a message on every retry.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tests::clients::stomp::StompConnection;
use tests::deployment::consumer_group::WAIT_TIMEOUT;
use tests::deployment::{Deployment, prometheus_output};
use tests::points::now_seconds;
use tests::servers::broker::{BrokerKind, BrokerServer, unique_queue};
use tests::wait::{ok_if, poll_until};

/// More attempts than the queue's delivery limit allows.
const REJECTED_WRITES: usize = 4;
const MESSAGE_COUNT: usize = 300;

/// A remote write database whose disk starts out full: it responds to the first [`REJECTED_WRITES`] writes with 500.
struct MockFullDatabase {
    address: SocketAddr,
    rejections: Arc<AtomicUsize>,
}

impl MockFullDatabase {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let rejections = Arc::new(AtomicUsize::new(0));
        let database = Self { address, rejections: Arc::clone(&rejections) };

        std::thread::spawn(move || {
            for stream in listener.incoming() {
                let rejections = Arc::clone(&rejections);
                std::thread::spawn(move || {
                    let stream = stream.unwrap();
                    while respond_to_write(&stream, &rejections).is_some() {}
                });
            }
        });

        database
    }
}

/// Responds to one request. Returns `None` when the connection closes.
fn respond_to_write(mut stream: &TcpStream, rejections: &AtomicUsize) -> Option<()> {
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
        Ok(_) if rejections.load(Ordering::Relaxed) < REJECTED_WRITES => {
            rejections.fetch_add(1, Ordering::Relaxed);
            "500 Internal Server Error"
        }
        Ok(_) => "204 No Content",
    };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\n\r\n").ok()
}

/// The queue drops a message that is requeued twice.
#[test]
fn while_a_database_rejects_everything_no_message_is_requeued() {
    let deployment = Deployment::new("returns", &["p"]);
    let database = MockFullDatabase::start();
    let mut broker = BrokerServer::start(BrokerKind::RabbitMq);
    broker.rabbitmqctl(&["set_policy", "strict", ".*", "{\"delivery-limit\": 1}", "--apply-to", "queues"]);

    let queue = unique_queue("returns");
    let headers = "headers: { send: { x-queue-type: quorum }, subscribe: { x-queue-type: quorum } }";
    let topology = deployment
        .topology()
        .queue(&queue)
        .broker("mq", broker.address(), &[headers])
        .consumer("p", "mq", &[&prometheus_output(database.address)])
        .write();
    let consumer = deployment.start_consumer("p", &topology);

    let send = |session: &mut StompConnection, body: &str| {
        let headers = [
            ("destination", queue.as_str()),
            ("x-queue-type", "quorum"),
            ("persistent", "true"),
            ("receipt", "sent"),
        ];
        session.write_frame("SEND", &headers, body.as_bytes())
    };
    // RabbitMQ closes the session of a producer while a new quorum queue has no leader.
    poll_until(WAIT_TIMEOUT, "a queue that takes messages", || {
        let mut session = broker.connect();
        send(&mut session, "")?;
        session.read_receipt()
    });

    let mut producer = broker.connect();
    for number in 0..MESSAGE_COUNT {
        send(&mut producer, &format!("m{number} 1 {}", now_seconds())).unwrap();
    }
    // RabbitMQ may lose messages of a session that ends before their receipts.
    for _ in 0..MESSAGE_COUNT {
        producer.read_receipt().unwrap();
    }
    producer.disconnect().unwrap();

    poll_until(WAIT_TIMEOUT, "every message in the database", || {
        let delivered = consumer.metrics().sum("packetboat_delivered_metrics_total");
        ok_if(delivered == Some(MESSAGE_COUNT as f64), format!("{delivered:?}"))
    });
    assert_eq!(database.rejections.load(Ordering::Relaxed), REJECTED_WRITES);
}
