//! The constants that identify a spool file and its format. `schema.sql` defines the tables.

/// `application_id` of a spool: "PKTB".
pub(crate) const APPLICATION_ID: i32 = 0x504b_5442;

/// The magic number in the `owner` table.
pub(crate) const MAGIC: [u8; 16] = 0xb7f0_4be1_6c1d_4f5e_9a31_d8c7_025f_e6a9_u128.to_be_bytes();

/// The version that this release writes.
pub(crate) const VERSION: i32 = 7;
