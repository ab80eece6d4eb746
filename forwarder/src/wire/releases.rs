//! The releases that this one works with.
//!
//! Sites are upgraded one at a time, so a node works beside the previous release. An older peer is reported. If it also
//! lacks the capabilities, it would misread rejections and encoded frames, so it gets no session.

/// The CONNECT header in which a node lists its capabilities.
pub const CAPABILITIES_HEADER: &str = "packetboat-knows";
/// The value of [`CAPABILITIES_HEADER`]. All supported releases have the same capabilities.
pub const CAPABILITIES: &str = "refused-receipt,remote-write,series,marks";

/// The remedy for a peer that runs an unsupported release.
pub const UPGRADE_REMEDY: &str = "upgrade it to 0.7.0 first, and then to this release";
/// The major and minor version of the oldest supported release.
const OLDEST_SUPPORTED: (u32, u32) = (0, 7);

/// Whether a peer's `version`, such as `0.7.0`, is too old for this release. An unreadable version is not.
pub fn is_unsupported_release(version: &str) -> bool {
    major_and_minor(version).is_some_and(|version| version < OLDEST_SUPPORTED)
}

/// The first two numbers of a `version`.
pub(crate) fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.');
    let major = numbers.next()?.parse().ok()?;
    let minor = numbers.next()?.parse().ok()?;
    Some((major, minor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert!(is_unsupported_release("0.0.9"));
        for version in ["0.7.0", "0.10.0", "1.0.0", env!("CARGO_PKG_VERSION"), "", "next"] {
            assert!(!is_unsupported_release(version), "{version}");
        }
    }
}
