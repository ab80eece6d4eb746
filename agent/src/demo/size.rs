//! Human-readable byte sizes.

/// Formats a size in its largest unit.
pub(crate) fn format_size(bytes: u64) -> String {
    const UNITS: [(&str, u64); 4] = [("TiB", 1 << 40), ("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)];

    for (unit, scale) in UNITS {
        if bytes >= scale {
            let tenths = bytes % scale * 10 / scale;
            return format!("{}.{tenths} {unit}", bytes / scale);
        }
    }
    format!("{bytes} B")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_have_a_unit() {
        let texts = [0, 1023, 1024, 1536, 4 << 20, (4 << 30) - 1, 5 << 40].map(format_size);
        assert_eq!(texts, ["0 B", "1023 B", "1.0 KiB", "1.5 KiB", "4.0 MiB", "3.9 GiB", "5.0 TiB"]);
    }
}
