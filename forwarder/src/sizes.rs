//! Size limits for batches and lines.

/// Maximum number of raw (decoded) bytes in one batch, and in one SEND that joins several.
pub const BATCH_RAW_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of parts in one SEND. Each part adds up to 30 bytes to the `packetboat-parts` header. All headers
/// together must fit in 8 kB, the lowest of the limits that brokers enforce.
pub const BATCH_PARTS_MAX: usize = 200;
/// Maximum number of lines in a batch that an agent creates.
pub const BATCH_LINES_MAX: u32 = 1000;
/// Maximum line length in bytes, excluding the LF.
pub const LINE_BYTES_MAX: usize = 4096;
