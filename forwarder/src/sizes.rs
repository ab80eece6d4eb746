//! Size limits for batches and lines.

pub use topology::model::MAX_LINE_BYTES;

/// Maximum number of raw (decoded) bytes in one batch, and in one SEND that joins several.
pub const MAX_BATCH_RAW_BYTES: usize = 64 * 1024;
/// Maximum number of raw bytes in a columnar SEND. Twice as many would save only another tenth of the traffic.
pub const MAX_COLUMNAR_RAW_BYTES: usize = 8 * MAX_BATCH_RAW_BYTES;
/// Maximum number of parts in one SEND. Each part adds up to 30 bytes to the `packetboat-parts` header. All headers
/// together must fit in 8 kB, the lowest of the limits that brokers enforce.
pub const MAX_BATCH_PARTS: usize = 200;
/// Maximum number of lines in a batch that an agent creates.
pub const MAX_BATCH_LINES: u32 = 1000;
