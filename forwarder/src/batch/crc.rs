//! The checksum for batch bodies, on the wire and in the spool.

/// CRC32C (Castagnoli) of `bytes`. This is the checksum of iSCSI (RFC 3720, section 12.1).
pub fn crc32c(bytes: &[u8]) -> u32 {
    crc_fast::crc32_iscsi(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc32c_agrees_with_the_rfc() {
        // Values from RFC 3720, appendix B.4, which lists the bytes in wire order.
        assert_eq!(crc32c(&[0; 32]), 0x8a91_36aa);
        assert_eq!(crc32c(&[0xff; 32]), 0x62a8_ab43);
        let rising: Vec<u8> = (0..32).collect();
        assert_eq!(crc32c(&rising), 0x46dd_794e);
    }

    /// The crate uses different CPU instructions for long and short inputs.
    #[test]
    fn crc32c_agrees_with_a_bitwise_computation_at_any_length() {
        let bytes: Vec<u8> = (0..5000u32).map(|index| (index * 31 % 251) as u8).collect();
        for length in [0, 1, 7, 63, 64, 255, 256, 1023, 4097, 5000] {
            assert_eq!(crc32c(&bytes[..length]), bitwise_crc32c(&bytes[..length]), "{length}");
        }
    }

    fn bitwise_crc32c(bytes: &[u8]) -> u32 {
        const REVERSED_POLYNOMIAL: u32 = 0x82f6_3b78;

        let mut crc = u32::MAX;
        for &byte in bytes {
            crc ^= u32::from(byte);
            for _ in 0..8 {
                crc = if crc & 1 == 1 {
                    (crc >> 1) ^ REVERSED_POLYNOMIAL
                } else {
                    crc >> 1
                };
            }
        }
        !crc
    }
}
