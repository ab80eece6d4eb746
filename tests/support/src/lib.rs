//! Helpers that the unit tests of several crates share. This crate does not depend on the product.

pub mod formats;

/// The number of cases that an expensive property test or simulation tries: `all` if `PACKETBOAT_ALL_CASES` is set, as in
/// `tests/run`, and otherwise a thirtieth.
pub fn scaled_cases(all: u32) -> u32 {
    if std::env::var_os("PACKETBOAT_ALL_CASES").is_some() {
        all
    } else {
        all.div_ceil(30)
    }
}
