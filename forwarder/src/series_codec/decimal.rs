//! Represents a value or timestamp as a scaled integer. Only numbers that round-trip exactly are parsed.

/// The maximum number of decimal places.
const MAX_SCALE: u8 = 32;
/// The exclusive upper bound on the significand of a decimal.
const SIGNIFICAND_LIMIT: u64 = 10u64.pow(18);
/// The sentinel scale for a float that is not a short decimal. `digits` then contains its raw bits.
const RAW_BITS_SCALE: u8 = u8::MAX;
/// A float is a short decimal if its significand is below this.
const FLOAT_SIGNIFICAND_LIMIT: f64 = 1e15;
/// The scale factors for short decimals. Each is exactly representable.
const POWERS_OF_TEN: [f64; 13] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12];

/// The number `digits / 10^scale`. Trailing zeros are significant, so `1.0` differs from `1`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ScaledDecimal {
    pub(super) digits: i64,
    pub(super) scale: u8,
}

impl ScaledDecimal {
    /// Parses `text` only if [`Self::write`] would reproduce it exactly.
    #[inline]
    pub(super) fn parse(text: &[u8]) -> Option<Self> {
        let (is_negative, unsigned) = match text.strip_prefix(b"-") {
            Some(unsigned) => (true, unsigned),
            None => (false, text),
        };

        // An empty text, a point at either end, or a redundant leading zero would not round-trip.
        if matches!(unsigned, [] | [b'.', ..] | [.., b'.'] | [b'0', b'0'..=b'9', ..]) {
            return None;
        }

        let mut digits = 0u64;
        let mut scale = 0;
        for (index, &byte) in unsigned.iter().enumerate() {
            match byte {
                b'0'..=b'9' if digits < SIGNIFICAND_LIMIT / 10 => {
                    digits = digits * 10 + u64::from(byte - b'0')
                }
                b'.' if scale == 0 => scale = unsigned.len() - index - 1,
                _ => return None,
            }
        }

        let scale = u8::try_from(scale).ok()?;
        let is_negative_zero = is_negative && digits == 0;
        if scale > MAX_SCALE || is_negative_zero {
            return None;
        }

        let magnitude = digits.cast_signed();
        let digits = if is_negative { -magnitude } else { magnitude };
        Some(Self { digits, scale })
    }

    /// Appends the decimal.
    #[inline]
    pub(super) fn write(self, out: &mut Vec<u8>) {
        // Right-align the digits in a buffer of zeros, which supplies the leading zeros of a small fraction.
        let mut text = [b'0'; MAX_SCALE as usize + 1];
        let mut start = text.len();
        let mut rest = self.digits.unsigned_abs();
        while rest > 0 {
            start -= 1;
            text[start] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }

        let point = text.len() - usize::from(self.scale.min(MAX_SCALE));
        let integer_start = start.min(point - 1);

        if self.digits < 0 {
            out.push(b'-');
        }
        out.extend_from_slice(&text[integer_start..point]);
        if self.scale > 0 {
            out.push(b'.');
            out.extend_from_slice(&text[point..]);
        }
    }

    /// Converts the bits of a protobuf float. `None` represents an omitted field, which means 0.
    #[expect(clippy::cast_possible_truncation, reason = "the result is checked")]
    pub(super) fn from_float_bits(bits: Option<u64>) -> Self {
        let Some(bits) = bits else { return Self::default() };
        let value = f64::from_bits(bits);

        // Find the smallest scale at which the value round-trips.
        for (scale, power) in (0..).zip(&POWERS_OF_TEN) {
            let scaled_value = value * power;
            // Also false for NaN.
            let is_short = scaled_value.abs() < FLOAT_SIGNIFICAND_LIMIT;
            if !is_short {
                break;
            }

            let nearest_integer = (scaled_value + 0.5f64.copysign(scaled_value)) as i64;
            let candidate = Self { digits: nearest_integer, scale };

            // Checking the rounding error first saves most divisions.
            let rounding_error = (nearest_integer as f64 - scaled_value).abs();
            let is_close = rounding_error * FLOAT_SIGNIFICAND_LIMIT <= scaled_value.abs();
            if is_close && candidate.to_float_bits() == Some(bits) {
                return candidate;
            }
        }

        Self { digits: bits.cast_signed(), scale: RAW_BITS_SCALE }
    }

    /// Reverses [`Self::from_float_bits`]. IEEE 754 gives the division the same result on every machine.
    pub(super) fn to_float_bits(self) -> Option<u64> {
        let Some(power) = POWERS_OF_TEN.get(usize::from(self.scale)) else {
            // Not a short decimal, so these are the raw bits.
            return Some(self.digits.cast_unsigned());
        };

        if self.digits == 0 {
            return None;
        }
        Some((self.digits as f64 / power).to_bits())
    }

    /// Its significand converted to `scale`, or 0 on overflow.
    #[inline]
    pub(super) fn digits_at_scale(self, scale: u8) -> i64 {
        if scale == self.scale {
            return self.digits;
        }

        let exponent = u32::from(scale.abs_diff(self.scale));
        let Some(power) = 10i64.checked_pow(exponent) else {
            return 0;
        };
        if scale > self.scale {
            self.digits.checked_mul(power).unwrap_or(0)
        } else {
            self.digits / power
        }
    }
}
