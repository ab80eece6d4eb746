//! The limits on the size of a batch and of a line.

/// Maximum number of raw (decoded) bytes in one batch, and in one SEND that joins several.
pub const BATCH_RAW_BYTES_MAX: usize = 64 * 1024;
/// Maximum number of parts in one SEND. Each part adds up to 30 bytes to the header `packetboat-parts`. With
/// the other headers they must fit into 8 kB, because brokers refuse longer heads, each at its own limit.
pub const BATCH_PARTS_MAX: usize = 200;
/// Maximum number of lines in a batch that an agent creates.
pub const BATCH_LINES_MAX: u32 = 1000;
/// Bytes of the longest line, without its LF.
pub const LINE_BYTES_MAX: usize = 4096;
