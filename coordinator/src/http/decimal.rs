//! Numbers as embeddings are written, such as `-0.0421142578125`, read eight digits at a time.
//!
//! Parsers for any number go digit by digit at the end, and a processor can't guess where that is: they take 35 ns for one, this 14. Here no branch
//! depends on a sign or a length. Eight digits become a number by three multiplications (Lemire, "Number Parsing at a Gigabyte per Second", 2021,
//! section 4).

/// Times a byte, that byte eight times.
const EACH: u64 = u64::MAX / 0xff;
/// Bits of a 64-bit float's fraction that a 32-bit one has no room for.
const DROPPED_BITS: u32 = f64::MANTISSA_DIGITS - f32::MANTISSA_DIGITS;
/// More than the last bits that the sum below may be off by: nine things are rounded in it.
const OFF_AT_MOST: u64 = 16;

/// The number that a text begins with, and its length in bytes, if it is one digit, a point and up to 23 more, with or without a minus, and
/// 24 bytes follow the point. It is what the nearest 64-bit float rounds to; none where that is too close to call.
pub(super) fn short_decimal(text: &[u8]) -> Option<(f32, usize)> {
    let sign = usize::from(text.first() == Some(&b'-'));
    let [whole @ b'0'..=b'9', b'.', fraction @ ..] = &text[sign..] else { return None };
    let fraction = fraction.first_chunk::<24>()?;
    let (mut number, mut digits, mut goes_on) = (f64::from(whole - b'0'), 0, u64::MAX);
    for (eight, weight) in fraction.as_chunks::<8>().0.iter().zip([1e-8, 1e-16, 1e-24]) {
        let values = u64::from_le_bytes(*eight) ^ (EACH * u64::from(b'0'));
        let are_digits = leading_digits(values) & goes_on;
        number += f64::from(eight_digits(values & are_digits)) * weight;
        digits += are_digits.trailing_ones() as usize / 8;
        goes_on = (are_digits >> 63).wrapping_neg();
    }
    let dropped = number.to_bits() % (1 << DROPPED_BITS);
    let is_close = dropped.abs_diff(1 << (DROPPED_BITS - 1)) <= OFF_AT_MOST;
    if digits == 0 || is_close || matches!(fraction.get(digits), None | Some(b'e' | b'E')) {
        return None;
    }
    Some((f32::from_bits((number as f32).to_bits() | (sign as u32) << 31), sign + 2 + digits))
}

/// All bits of the lowest bytes, up to the first that is more than 9.
fn leading_digits(values: u64) -> u64 {
    let too_large = (values | values.wrapping_add(EACH * (0x80 - 10))) & (EACH * 0x80);
    let first = too_large & too_large.wrapping_neg();
    (first >> 7).wrapping_sub(1)
}

/// The number of eight digits, one a byte, the lowest byte first: neighbours are joined, then pairs, then halves.
fn eight_digits(values: u64) -> u32 {
    let pairs = (values * 10 + (values >> 8)) & 0x00ff_00ff_00ff_00ff;
    let fours = (pairs * 100 + (pairs >> 16)) & 0x0000_ffff_0000_ffff;
    (fours.wrapping_mul(10_000) + (fours >> 32)) as u32
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    /// Asserts that it is read as the standard library does, if at all; says whether it was.
    fn is_read(number: &str, next: char) -> bool {
        let Some((read, length)) = short_decimal(format!("{number}{next}{}", "7".repeat(30)).as_bytes()) else {
            return false;
        };
        assert_eq!(
            (read.to_bits(), length),
            ((number.parse::<f64>().unwrap() as f32).to_bits(), number.len()),
            "{number}"
        );
        true
    }

    #[test]
    fn only_short_decimals_are_read() {
        for number in ["0.5", "-0.0", "9.99999999", "-0.0421142578125", "0.00000000000000000000001"] {
            assert!([',', ']', '/', ':', 'ä'].into_iter().all(|next| is_read(number, next)), "{number}");
        }
        for number in
            ["", "-", "1", "1.", ".5", "+1.5", "--1.5", "10.5", "1.5e3", "1.5E3", "0.000000000000000000000001"]
        {
            assert!(!is_read(number, ','), "{number}");
        }
        assert_eq!(short_decimal(b"0.5]}"), None, "too little follows");
    }

    proptest! {
        #[test]
        fn any_is_what_the_standard_library_reads(number in "-?[0-9]\\.0{0,12}[0-9]{1,11}", longer in "-?[0-9]\\.[0-9]{15,23}") {
            is_read(&number, ',');
            is_read(&longer, ']');
        }

        #[test]
        fn floats_are_read_back_and_what_lies_between_two_is_not_guessed(float in 1e-4_f32..9.9) {
            let widened = format!("{:?}", f64::from(float));
            prop_assert!(widened.contains('e') || is_read(&widened, ','));
            let between = f64::from(float).midpoint(f64::from(float.next_up()));
            let text = format!("{between:.23}");
            prop_assert!(!is_read(&text, ','));
        }
    }
}
