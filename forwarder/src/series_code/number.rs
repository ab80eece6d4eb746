//! Represents a value or timestamp as a scaled integer. Only numbers that round-trip exactly are parsed.

/// The maximum number of decimal places.
const SCALE_MAX: u8 = 32;
/// The exclusive upper bound on the significand of a decimal.
const DIGITS_END: u64 = 10u64.pow(18);
/// The sentinel scale for a float that is not a short decimal. `digits` then contains its raw bits.
const BITS: u8 = u8::MAX;
/// A float is a short decimal if its significand is below this.
const FLOAT_DIGITS_END: f64 = 1e15;
/// The scale factors for short decimals. Each is exactly representable.
const FLOAT_POWERS: [f64; 13] = [1e0, 1e1, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7, 1e8, 1e9, 1e10, 1e11, 1e12];

/// The number `digits / 10^scale`. Trailing zeros are significant, so `1.0` differs from `1`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Number {
    pub(super) digits: i64,
    pub(super) scale: u8,
}

impl Number {
    /// Parses `text` only if [`Self::write`] would reproduce it exactly.
    #[inline]
    pub(super) fn read(text: &[u8]) -> Option<Self> {
        let (is_negative, unsigned) = text.strip_prefix(b"-").map_or((false, text), |rest| (true, rest));
        if matches!(unsigned, [] | [b'.', ..] | [.., b'.'] | [b'0', b'0'..=b'9', ..]) {
            return None;
        }
        let (mut digits, mut scale) = (0u64, 0);
        for (at, &byte) in unsigned.iter().enumerate() {
            match byte {
                b'0'..=b'9' if digits < DIGITS_END / 10 => digits = digits * 10 + u64::from(byte - b'0'),
                b'.' if scale == 0 => scale = unsigned.len() - at - 1,
                _ => return None,
            }
        }
        let scale = u8::try_from(scale).ok().filter(|&scale| scale <= SCALE_MAX)?;
        let digits = digits.cast_signed();
        (!is_negative || digits != 0)
            .then_some(Self { digits: if is_negative { -digits } else { digits }, scale })
    }

    /// Appends the decimal.
    #[inline]
    pub(super) fn write(self, out: &mut Vec<u8>) {
        let mut text = [b'0'; SCALE_MAX as usize + 1];
        let (mut start, mut rest) = (text.len(), self.digits.unsigned_abs());
        while rest > 0 {
            start -= 1;
            text[start] = b'0' + (rest % 10) as u8;
            rest /= 10;
        }
        let point = text.len() - usize::from(self.scale.min(SCALE_MAX));
        if self.digits < 0 {
            out.push(b'-');
        }
        out.extend_from_slice(&text[start.min(point - 1)..point]);
        if self.scale > 0 {
            out.push(b'.');
            out.extend_from_slice(&text[point..]);
        }
    }

    /// Converts the bits of a protobuf float. `None` represents an omitted field, which means 0.
    #[expect(clippy::cast_possible_truncation, reason = "the result is checked")]
    pub(super) fn of_float(bits: Option<u64>) -> Self {
        let Some(bits) = bits else { return Self::default() };
        let scaled = FLOAT_POWERS.iter().map(|power| f64::from_bits(bits) * power);
        (0..)
            .zip(scaled.take_while(|scaled| scaled.abs() < FLOAT_DIGITS_END))
            .map(|(scale, scaled)| (Self { digits: (scaled + 0.5f64.copysign(scaled)) as i64, scale }, scaled))
            // This saves most divisions.
            .filter(|(number, scaled)| (number.digits as f64 - scaled).abs() * FLOAT_DIGITS_END <= scaled.abs())
            .map(|(number, _)| number)
            .find(|number| number.float() == Some(bits))
            .unwrap_or(Self { digits: bits.cast_signed(), scale: BITS })
    }

    /// Reverses [`Self::of_float`]. IEEE 754 gives the division the same result on every machine.
    pub(super) fn float(self) -> Option<u64> {
        match FLOAT_POWERS.get(usize::from(self.scale)) {
            Some(power) => (self.digits != 0).then(|| (self.digits as f64 / power).to_bits()),
            None => Some(self.digits.cast_unsigned()),
        }
    }

    /// Its significand converted to `scale`, or 0 on overflow.
    #[inline]
    pub(super) fn digits_at(self, scale: u8) -> i64 {
        if scale == self.scale {
            return self.digits;
        }
        let power = 10i64.checked_pow(scale.abs_diff(self.scale).into());
        let moved = |power| {
            if scale > self.scale { self.digits.checked_mul(power) } else { Some(self.digits / power) }
        };
        power.and_then(moved).unwrap_or(0)
    }
}
