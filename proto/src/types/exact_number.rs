//! Finds the numbers in metadata that parsing would round. Serde passes a number on without its
//! text, so this check reads the JSON itself.

use memchr::memmem;

const METADATA_NAME: &[u8] = b"\"metadata\"";
/// Every decimal with this many digits survives the conversion to `f64` and back.
const SAFE_DIGITS: usize = 15;
/// This many digits identify any `f64`, so exporters commonly print with `%.17g`.
const ROUND_TRIP_DIGITS: usize = 17;

/// The reason why an inexact number is rejected.
pub const INEXACT_NUMBER: &str =
    "the number cannot be stored exactly as a 64-bit integer or a double; round it, or send it as a string";

/// Returns the offset of the first inexact number in any object named `metadata`. `json` must be
/// valid JSON. Other members, such as vectors, are skipped without being tokenized.
pub fn find_in_metadata(json: &[u8]) -> Option<usize> {
    let mut offset = 0;
    while let Some(found) = memmem::find(&json[offset..], METADATA_NAME) {
        offset += found + METADATA_NAME.len();

        let value = json[offset..].trim_ascii_start().strip_prefix(b":").map(<[u8]>::trim_ascii_start);
        if let Some(object) = value.filter(|value| value.starts_with(b"{")) {
            let start = json.len() - object.len();
            match scan_object(object) {
                Ok(length) => offset = start + length,
                Err(inexact) => return Some(start + inexact),
            }
        }
    }

    None
}

/// Returns whether every number in a valid JSON object is exact.
pub fn is_exact_object(json: &[u8]) -> bool {
    scan_object(json).is_ok()
}

/// Returns the length of the object at the start of `json`, or fails with the offset of its first
/// inexact number.
fn scan_object(json: &[u8]) -> Result<usize, usize> {
    let mut offset = 0;
    let mut depth = 0_usize;
    let mut in_string = false;

    while let Some(byte) = json.get(offset) {
        let mut length = 1;
        match byte {
            b'"' => in_string = !in_string,
            b'\\' => length = 2,
            _ if in_string => {}
            b'{' => depth += 1,
            b'}' if depth <= 1 => return Ok(offset + 1),
            b'}' => depth -= 1,
            b'-' | b'0'..=b'9' => {
                length = json[offset..].iter().take_while(|byte| b"0123456789+-.eE".contains(byte)).count();
                let number = str::from_utf8(&json[offset..offset + length]);
                if !number.is_ok_and(is_exact) {
                    return Err(offset);
                }
            }
            _ => {}
        }
        offset += length;
    }

    Ok(json.len())
}

/// Returns whether a number has the same decimal value after it is parsed and serialized, or is a
/// longer spelling of a double, such as `0.10000000000000001`. An integer must keep its digits.
fn is_exact(number: &str) -> bool {
    if number.len() <= SAFE_DIGITS && !number.contains(['e', 'E']) {
        return true;
    }

    let Ok(parsed) = number.parse::<serde_json::Number>() else { return false };
    let digits = significant_digits(number);
    // Rounding cannot change the exponent without changing the digits.
    if significant_digits(&parsed.to_string()) == digits {
        return true;
    }

    let prints_alike = |double: f64| significant_digits(&format!("{double:.*e}", digits.len() - 1)) == digits;
    number.contains(['.', 'e', 'E'])
        && (1..=ROUND_TRIP_DIGITS).contains(&digits.len())
        && parsed.as_f64().is_some_and(prints_alike)
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.trim_matches(['-', '0', '.']).replace('.', "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn number_is_exact_if_it_keeps_its_decimal_value() {
        let written_out = format!("1{}", "0".repeat(300));
        for exact in ["-0", "0.1", "1.50000000000000000000", "1E+2", "5e-324", "0.30000000000000004", &written_out] {
            assert!(is_exact(exact), "{exact}");
        }
        assert!(is_exact("18446744073709551615") && is_exact("-9223372036854775808"));
        for inexact in ["18446744073709551617", "-9223372036854775809", "0.1234567890123456789", "1e-999"] {
            assert!(!is_exact(inexact), "{inexact}");
        }
    }

    #[test]
    fn double_printed_with_17_digits_is_exact() {
        for exact in ["0.10000000000000001", "-2.6749999999999998", "9.9999999999999992e+22", "4.9406564584124654E-324"]
        {
            assert!(is_exact(exact), "{exact}");
        }
        for inexact in ["0.30000000000000001", "9007199254740993.0", "99999999999999992000000"] {
            assert!(!is_exact(inexact), "{inexact}");
        }
    }

    #[test]
    fn only_numbers_in_metadata_are_checked() {
        let find = |json: &str| find_in_metadata(json.replace('?', "1e-999").as_bytes());
        assert_eq!(find(r#"{"value":"metadata","metadata":{"a":"\"?","b":{}},"vector":[?]}"#), None);
        let json = r#"[{"metadata":{}},{"metadata" : {"a":{"}":"\\"},"b":[1,?]}}]"#;
        assert_eq!(find(json), json.find('?'));
    }
}
