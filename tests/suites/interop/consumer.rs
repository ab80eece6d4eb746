//! Tests the consumer against real brokers: which messages it accepts, how consumers share a queue, and how messages
//! survive when the consumer, the broker or Graphite dies, hangs or rejects requests.

mod broker;
mod graphite;
mod messages;
mod redelivery;
mod sharing;
