//! Parses command-line flags and their values as the Go code of the upstream sidecars does.

use std::time::Duration;

use super::Job;
use super::flag_table::Flag;

/// The rules by which a binary parses its command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Syntax {
    /// The syntax of Go's package `flag`, which stops parsing at the first positional argument.
    Go,
    /// The syntax of pflag and clap, which also accept flags after a positional argument.
    Gnu,
}

/// One flag on a command line, with its value.
#[derive(Clone, Debug)]
pub struct Argument {
    /// The name of the flag, without its leading dashes.
    pub name: String,
    /// The value after `=` or in the next word, or `None` if the flag has no value.
    pub value: Option<String>,
    /// Whether a positional argument precedes the flag on the command line.
    pub follows_word: bool,
}

impl Syntax {
    /// Returns the syntax that an upstream sidecar uses. Only external-provisioner uses pflag.
    pub fn of(job: Job) -> Self {
        if job == Job::Provisioner { Self::Gnu } else { Self::Go }
    }
}

/// Splits a command line into its flags and its positional arguments.
pub fn split(arguments: &[String], syntax: Syntax) -> (Vec<Argument>, Vec<&str>) {
    let (mut flags, mut words) = (Vec::new(), Vec::new());
    let mut rest = arguments.iter().map(String::as_str).peekable();
    while let Some(word) = rest.next() {
        let flag = word.strip_prefix("--").or(word.strip_prefix('-'));
        let Some(flag) = flag.filter(|flag| !flag.is_empty()) else {
            words.push(word);
            if syntax == Syntax::Go || word == "--" {
                words.extend(&mut rest);
            }
            continue;
        };
        let (name, value) = match (flag.split_once('='), Flag::named(flag).next()) {
            (Some((name, value)), _) => (name, Some(value)),
            // So `--leader-election false` turns leader election on.
            (None, Some(known)) => (flag, rest.next_if(|_| known.kind != "bool")),
            _ => {
                (flag, rest.next_if(|next| !next.starts_with('-') || parse_integer(next).is_some()))
            }
        };
        let value = value.map(str::to_owned);
        flags.push(Argument { name: name.to_owned(), value, follows_word: !words.is_empty() });
    }
    (flags, words)
}

/// Returns the flag name at the start of an argument, such as `--timeout` for `--timeout=1s`.
///
/// The name ends before the first character that is not a letter, a digit, `-`, `_` or `.`.
pub fn leading_name(argument: &str) -> &str {
    argument
        .split(|letter: char| !letter.is_alphanumeric() && !"-_.".contains(letter))
        .next()
        .unwrap_or_default()
}

/// Converts a flag's value to its canonical spelling, such as `True` to `true`, or `90s` to
/// `1m30s`.
///
/// `kind` is the type of the flag, as in [`Flag::kind`]. Returns `None` if Go rejects the value.
pub fn normalize(kind: &str, text: &str) -> Option<String> {
    Some(match kind {
        "bool" | "gate" => boolean(text)?.to_string(),
        "int" => parse_integer(text)?.to_string(),
        "port" => text.parse::<u16>().ok()?.to_string(),
        "rate" => text.parse::<f64>().ok()?.to_string(),
        "time" if text == "0" => "0s".to_owned(),
        "time" => humantime::format_duration(parse_duration(text)?).to_string().replace(' ', ""),
        _ => text.to_owned(),
    })
}

/// Parses a Boolean value as Go's `strconv.ParseBool` does. Returns `None` for an invalid value.
pub fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

/// Parses a duration in Go's syntax, such as `1h30m`, `.5s` or `+300µs`.
pub(super) fn parse_duration(text: &str) -> Option<Duration> {
    let is_number = |letter: char| letter.is_ascii_digit() || letter == '.';
    let (mut rest, mut sum) = (text.strip_prefix('+').unwrap_or(text), Duration::ZERO);
    loop {
        let (number, after) = rest.split_at(rest.find(|letter| !is_number(letter))?);
        let (unit, after) = after.split_at(after.find(is_number).unwrap_or(after.len()));
        let seconds = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        sum = sum.checked_add(
            Duration::try_from_secs_f64(number.parse::<f64>().ok()? * seconds).ok()?,
        )?;
        rest = after;
        if rest.is_empty() {
            return Some(sum);
        }
    }
}

/// Parses an integer in Go's syntax, such as `1_000`, `0x10` or the octal `010`.
fn parse_integer(text: &str) -> Option<i64> {
    let digits = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "").to_lowercase();
    let prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)];
    let (digits, radix) = prefixes.into_iter().find_map(|(prefix, radix)| {
        Some((digits.strip_prefix(prefix).filter(|rest| !rest.is_empty())?, radix))
    })?;
    let number = i64::try_from(u64::from_str_radix(digits, radix).ok()?).ok()?;
    Some(if text.starts_with('-') { -number } else { number })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_go_duration_is_the_sum_of_its_hours_minutes_and_milliseconds(h in 0..999_u64, m in 0..999_u64, ms in 0..999_u64) {
            let expected = Some(Duration::from_millis(h * 3_600_000 + m * 60_000 + ms));
            for rest in [format!("{ms}ms"), format!(".{ms:03}s"), format!("{ms}000.µs")] {
                prop_assert_eq!(parse_duration(&format!("+{h}h{m}m{rest}")), expected);
            }
        }

        #[test]
        fn the_agent_parses_a_normalized_duration_to_the_same_value(micros in 0..1_u64 << 32, hours in 0..9999_u64) {
            let text = format!("{hours}h{micros}us");
            let read = csi_identity::parse_duration(&normalize("time", &text).unwrap());
            prop_assert_eq!(read.ok(), parse_duration(&text));
        }

        #[test]
        fn signed_integers_parse_in_decimal_hex_octal_and_binary(n in 0..i64::MAX) {
            for text in [format!("{n}"), format!("0X_{n:X}"), format!("0{n:o}"), format!("{n:#b}")] {
                prop_assert_eq!([parse_integer(&text), parse_integer(&format!("-{text}"))], [Some(n), Some(-n)]);
            }
        }

        #[test]
        fn text_with_an_invalid_character_is_neither_duration_nor_integer(text in "[-+0-9.hmsµx_]{0,30}[ :zé][0-9hms]{0,4}") {
            prop_assert_eq!((parse_duration(&text), parse_integer(&text)), (None, None));
        }
    }
}
