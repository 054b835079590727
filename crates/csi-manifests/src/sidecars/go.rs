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
    pub follows_positional: bool,
}

impl Syntax {
    /// Returns the command-line syntax of an upstream sidecar: GNU syntax (pflag) for
    /// external-provisioner, and the syntax of Go's package `flag` for the others.
    pub fn for_job(job: Job) -> Self {
        if job == Job::Provisioner { Self::Gnu } else { Self::Go }
    }
}

/// Splits a command line into its flags and its positional arguments.
pub fn split_command_line(arguments: &[String], syntax: Syntax) -> (Vec<Argument>, Vec<&str>) {
    let mut flags = Vec::new();
    let mut positional_words = Vec::new();
    let mut remaining = arguments.iter().map(String::as_str).peekable();
    while let Some(word) = remaining.next() {
        let without_dashes = word.strip_prefix("--").or(word.strip_prefix('-'));
        let Some(flag) = without_dashes.filter(|flag| !flag.is_empty()) else {
            positional_words.push(word);
            if syntax == Syntax::Go || word == "--" {
                positional_words.extend(&mut remaining);
            }
            continue;
        };
        let (name, value) = match flag.split_once('=') {
            Some((name, value)) => (name, Some(value)),
            None => (flag, remaining.next_if(|next_word| takes_as_value(flag, next_word))),
        };
        flags.push(Argument {
            name: name.to_owned(),
            value: value.map(str::to_owned),
            follows_positional: !positional_words.is_empty(),
        });
    }
    (flags, positional_words)
}

/// Whether a flag that is written without `=` takes the next command-line argument as its value.
fn takes_as_value(flag_name: &str, next_word: &str) -> bool {
    match Flag::named(flag_name).next() {
        // A Boolean flag never takes the next word, so `--leader-election false` turns leader
        // election on.
        Some(known_flag) => known_flag.kind != "bool",
        // The type of the flag is unknown, so it takes any word that does not look like a flag.
        None => !next_word.starts_with('-') || parse_integer(next_word).is_some(),
    }
}

/// Returns the flag name at the start of an argument, such as `--timeout` for `--timeout=1s`.
///
/// The name ends before the first character that is not a letter, a digit, `-`, `_` or `.`.
pub fn leading_flag_name(argument: &str) -> &str {
    let ends_name = |character: char| !character.is_alphanumeric() && !"-_.".contains(character);
    argument.split(ends_name).next().unwrap_or_default()
}

/// Converts a flag's value to its canonical spelling, such as `True` to `true`, or `90s` to
/// `1m30s`.
///
/// `kind` is the type of the flag, as in [`Flag::kind`]. Returns `None` if Go rejects the value.
pub fn normalize_value(kind: &str, text: &str) -> Option<String> {
    let normalized = match kind {
        "bool" | "gate" => boolean(text)?.to_string(),
        "int" => parse_integer(text)?.to_string(),
        "port" => text.parse::<u16>().ok()?.to_string(),
        "rate" => text.parse::<f64>().ok()?.to_string(),
        "time" if text == "0" => "0s".to_owned(),
        "time" => humantime::format_duration(parse_duration(text)?).to_string().replace(' ', ""),
        _ => text.to_owned(),
    };
    Some(normalized)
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
    let is_in_number = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = text.strip_prefix('+').unwrap_or(text);
    let mut total = Duration::ZERO;
    loop {
        let number_end = rest.find(|character| !is_in_number(character))?;
        let (number, after_number) = rest.split_at(number_end);
        let unit_end = after_number.find(is_in_number).unwrap_or(after_number.len());
        let (unit, after_unit) = after_number.split_at(unit_end);
        let seconds_per_unit = match unit {
            "ns" => 1e-9,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return None,
        };
        let seconds = number.parse::<f64>().ok()? * seconds_per_unit;
        total = total.checked_add(Duration::try_from_secs_f64(seconds).ok()?)?;
        rest = after_unit;
        if rest.is_empty() {
            return Some(total);
        }
    }
}

/// Parses an integer in Go's syntax, such as `1_000`, `0x10` or the octal `010`.
fn parse_integer(text: &str) -> Option<i64> {
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text).replace('_', "").to_lowercase();
    let radix_prefixes = [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8), ("", 10)];
    let (digits, radix) = radix_prefixes.into_iter().find_map(|(prefix, radix)| {
        let digits = unsigned.strip_prefix(prefix)?;
        if digits.is_empty() { None } else { Some((digits, radix)) }
    })?;
    let magnitude = u64::from_str_radix(digits, radix).ok()?;
    let magnitude = i64::try_from(magnitude).ok()?;
    Some(if text.starts_with('-') { -magnitude } else { magnitude })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn a_duration_in_go_syntax_parses_to_the_sum_of_its_hours_minutes_and_milliseconds(
            hours in 0..999_u64,
            minutes in 0..999_u64,
            millis in 0..999_u64,
        ) {
            let expected = Duration::from_millis(hours * 3_600_000 + minutes * 60_000 + millis);
            let spellings_of_millis =
                [format!("{millis}ms"), format!(".{millis:03}s"), format!("{millis}000.µs")];
            for spelling in spellings_of_millis {
                let text = format!("+{hours}h{minutes}m{spelling}");
                prop_assert_eq!(parse_duration(&text), Some(expected));
            }
        }

        #[test]
        fn converting_a_duration_from_go_syntax_to_csi_identity_syntax_keeps_its_length_of_time(
            micros in 0..1_u64 << 32,
            hours in 0..9999_u64,
        ) {
            let text = format!("{hours}h{micros}us");
            let normalized = normalize_value("time", &text).unwrap();
            let parsed_by_agent = csi_identity::parse_duration(&normalized);
            prop_assert_eq!(parsed_by_agent.ok(), parse_duration(&text));
        }

        #[test]
        fn signed_integers_in_go_syntax_parse_in_decimal_hex_octal_and_binary(number in 0..i64::MAX) {
            let spellings = [
                format!("{number}"),
                format!("0X_{number:X}"),
                format!("0{number:o}"),
                format!("{number:#b}"),
            ];
            for text in spellings {
                let positive = parse_integer(&text);
                let negative = parse_integer(&format!("-{text}"));
                prop_assert_eq!([positive, negative], [Some(number), Some(-number)]);
            }
        }

        #[test]
        fn a_flag_value_with_an_invalid_character_parses_neither_as_a_go_duration_nor_as_an_integer(
            text in "[-+0-9.hmsµx_]{0,30}[ :zé][0-9hms]{0,4}"
        ) {
            prop_assert_eq!((parse_duration(&text), parse_integer(&text)), (None, None));
        }
    }
}
