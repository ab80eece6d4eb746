//! Scales the expensive property tests and simulations. The unit tests of each crate include this file.

/// The number of cases to try: `all` if `PACKETBOAT_ALL_CASES` is set, as in `tests/run`, and otherwise a thirtieth.
pub(crate) fn scaled(all: u32) -> u32 {
    if std::env::var_os("PACKETBOAT_ALL_CASES").is_some() {
        all
    } else {
        all.div_ceil(30)
    }
}
