//! Gives a YAML scalar the type that Kubernetes gives it.
//!
//! Kubernetes uses the Go module `go.yaml.in/yaml/v2`, which follows neither YAML 1.1 nor YAML 1.2
//! exactly. `interop/local/test_yaml_values.py` compares our values with those of Kubernetes.

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Number, Value};
use serde_saphyr::granit_parser::Tag;

/// Returns the value of a scalar, or the reason why Kubernetes has no JSON value for it.
pub(super) fn resolve(
    text: &str,
    is_plain: bool,
    tag: Option<&Tag>,
) -> Result<Value, &'static str> {
    let Some(tag) = tag else {
        return if is_plain { resolve_plain(text) } else { Ok(text.into()) };
    };
    match tag.suffix_in_namespace("tag:yaml.org,2002:").as_deref() {
        Some("binary") => {
            let bytes = BASE64_STANDARD.decode(text.replace(['\r', '\n'], "")).ok();
            let decoded = bytes.and_then(|bytes| String::from_utf8(bytes).ok());
            decoded.map(Value::String).ok_or("expected base64 of UTF-8 text after !!binary")
        }
        Some(name @ ("null" | "bool" | "int" | "float")) => match (name, resolve_plain(text)?) {
            ("null", value @ Value::Null) | ("bool", value @ Value::Bool(_)) => Ok(value),
            ("int", Value::Number(number)) if !number.is_f64() => Ok(number.into()),
            ("float", Value::Number(number)) => Ok(number.as_f64().into()),
            _ => Err("the value does not fit its tag; remove the tag"),
        },
        _ => Ok(text.into()),
    }
}

/// Returns the text into which Kubernetes turns the key of a map, such as `true` for the key `on`.
pub(super) fn key_text(key: Value) -> Result<String, &'static str> {
    match key {
        Value::String(text) => Ok(text),
        Value::Number(number) if number.is_f64() => {
            // Go prints such a key with the precision of 32 bits, and with its own exponents.
            let float = number.as_f64().unwrap_or_default() as f32;
            let scientific = format!("{float:e}");
            let (digits, exponent) = scientific.split_once('e').ok_or(UNUSABLE_KEY)?;
            match exponent.parse().unwrap_or(0) {
                -4..6 => Ok(float.to_string()),
                exponent => Ok(format!("{digits}e{exponent:+03}")),
            }
        }
        Value::Number(_) | Value::Bool(_) => Ok(key.to_string()),
        _ => Err(UNUSABLE_KEY),
    }
}

const UNUSABLE_KEY: &str = "expected text as a key; put the key in quotes";

/// Returns the value of a scalar that has neither quotes nor a tag. A date stays text.
fn resolve_plain(text: &str) -> Result<Value, &'static str> {
    Ok(match text {
        "" | "~" | "null" | "Null" | "NULL" => Value::Null,
        "y" | "Y" | "yes" | "Yes" | "YES" | "true" | "True" | "TRUE" | "on" | "On" | "ON" => {
            true.into()
        }
        "n" | "N" | "no" | "No" | "NO" | "false" | "False" | "FALSE" | "off" | "Off" | "OFF" => {
            false.into()
        }
        ".nan" | ".NaN" | ".NAN" | ".inf" | ".Inf" | ".INF" | "+.inf" | "+.Inf" | "+.INF"
        | "-.inf" | "-.Inf" | "-.INF" => {
            return Err("Kubernetes accepts only finite numbers; put the value in quotes");
        }
        _ => parse_number(text).map_or_else(|| text.into(), Value::Number),
    })
}

/// Parses a number. A decimal integer above 64 bits is a float, and other overflows are no numbers.
fn parse_number(text: &str) -> Option<Number> {
    let is_digit = |character: char| character.is_ascii_digit();
    let is_between_digits = |(at, _): (usize, &str)| {
        text[..at].ends_with(is_digit) && text[at + 1..].starts_with(is_digit)
    };
    let may_be_number = match text.chars().next()? {
        '.' => text.match_indices('_').all(is_between_digits),
        first => is_digit(first) || first == '+' || first == '-',
    };
    if !may_be_number {
        return None;
    }
    let text = text.replace('_', "");
    parse_integer(&text).or_else(|| Number::from_f64(text.parse().ok()?))
}

/// Parses an integer of 64 bits in base 2, 8, 10 or 16. A leading zero means base 8.
fn parse_integer(text: &str) -> Option<Number> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
    let sign = &text[..text.len() - unsigned.len()];
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', ..] => (8, unsigned),
        _ => (10, unsigned),
    };
    // Only the prefix `0b` may precede the sign.
    if digits.starts_with(['+', '-']) && !text.starts_with("0b") {
        return None;
    }
    if let Ok(number) = i64::from_str_radix(&[sign, digits].concat(), radix) {
        return Some(number.into());
    }
    if text.contains('+') || text.contains('-') {
        return None;
    }
    u64::from_str_radix(digits, radix).ok().map(Number::from)
}
