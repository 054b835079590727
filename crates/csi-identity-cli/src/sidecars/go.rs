//! Reads a command line as Go's package `flag` does, and writes it as clap wants it.

use std::any::TypeId;
use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use clap::{Arg, ArgAction, Command};

/// Flags of the logging library and the Go runtime, in all releases of the sidecars. They change
/// nothing for the driver or the cluster. These are switches; they take a value only after `=`.
const IGNORED_SWITCHES: &str = "add_dir_header alsologtostderr automaxprocs enable-pprof \
    legacy_stderr_threshold_behavior log-json-split-stream log-text-split-stream logtostderr \
    one_output skip_headers skip_log_headers";
const IGNORED: &str = "alsologtostderrthreshold connection-timeout log-flush-frequency \
    log-json-info-buffer-size log-text-info-buffer-size log_backtrace_at log_dir log_file \
    log_file_max_size max-grpc-log-length stderrthreshold vmodule";

/// An earlier release started with any value of these, under each name. So a mistake is a warning.
const TOLERATED_SWITCHES: &str = "handle-volume-inuse-error prevent-volume-mode-conversion";
const TOLERATED: &str = "capacity-poll-interval capacity-threads cloning-protection-threads \
    feature-gates groupsnapshot-name-prefix groupsnapshot-name-uuid-length kube-api-burst \
    kube-api-capacity-burst kube-api-capacity-qps kube-api-qps leader-election-labels \
    leader-election-lease-duration leader-election-renew-deadline leader-election-retry-period \
    max-entries modify-timeout resize-timeout resync resync-period retry-interval-max \
    retry-interval-start snapshot-orphan-sweep-interval worker-threads workers";

/// What is left out of a command line.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    pub(super) ignored: Vec<String>,
    pub(super) warnings: Vec<String>,
}

impl Notes {
    pub(crate) fn log(&self) {
        if !self.ignored.is_empty() {
            tracing::info!("flags without an effect: --{}", self.ignored.join(" --"));
        }
        self.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
    }
}

/// Lets a switch take a value after `=`, and only there.
pub(crate) fn switch(flag: Arg) -> Arg {
    if !is_switch(&flag) {
        return flag;
    }
    let is_plain = matches!(flag.get_action(), ArgAction::SetTrue);
    let flag = if is_plain { flag.default_value("false") } else { flag };
    let flag = flag.action(ArgAction::Set).num_args(0..=1).require_equals(true);
    flag.default_missing_value("true").value_name("BOOL").hide_possible_values(true)
}

/// Returns arguments of the form `--name=value`. What is wrong in them is for clap to say.
pub(super) fn translate(command: &Command, args: Vec<String>, notes: &mut Notes) -> Vec<String> {
    // It uses pflag, which goes on after an argument that is not a flag.
    let skips_words = command.get_name() == "csi-provisioner";
    let (mut args, mut flags, mut words) = (args.into_iter(), Vec::new(), Vec::new());
    while let Some(arg) = args.next() {
        let text = arg.strip_prefix("--").or(arg.strip_prefix('-'));
        let Some(text) = text.filter(|text| !text.is_empty()) else {
            let is_last = !skips_words || arg == "--";
            words.push(arg);
            if is_last {
                words.extend(&mut args);
            }
            continue;
        };
        let (name, value) =
            text.split_once('=').map_or((text, None), |(a, b)| (a, Some(b.to_owned())));
        let is_in =
            |lists: [&str; 2]| lists.iter().any(|list| list.split(' ').any(|it| it == name));
        let flag = command.get_arguments().find(|flag| {
            flag.get_long_and_visible_aliases().is_some_and(|names| names.contains(&name))
        });
        let has_value = flag.map_or(is_in([IGNORED, TOLERATED]), |flag| !is_switch(flag));
        let value = value.or_else(|| has_value.then(|| args.next())?);
        let is_tolerated = is_in([TOLERATED, TOLERATED_SWITCHES]) || !words.is_empty();
        // A hidden flag is one of another sidecar.
        if flag.map_or(is_tolerated || is_in([IGNORED, IGNORED_SWITCHES]), Arg::is_hide_set) {
            notes.ignored.retain(|it| it != name);
            notes.ignored.push(name.to_owned());
            continue;
        }
        let arg = match (flag, value) {
            (None, _) if name == "h" => "--help".to_owned(),
            (Some(flag), Some(value)) => {
                format!("--{name}={}", spell(flag, &value).unwrap_or(value))
            }
            _ => format!("--{name}"),
        };
        match is_tolerated.then(|| command.clone().try_get_matches_from([&arg]).err()).flatten() {
            None => flags.push(arg),
            Some(error) => {
                let text = error.to_string();
                let reason = text.lines().next().unwrap_or_default().trim_start_matches("error: ");
                notes.warnings.push(format!("{reason}; using the default"));
            }
        }
    }
    if words.iter().any(|word| !["", "--"].contains(&&**word)) {
        notes.warnings.push(format!("ignoring arguments, as the upstream sidecar does: {words:?}"));
    }
    flags
}

fn is_switch(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<bool>()
}

/// Our spelling of a value, if Go takes it for the type of this flag.
fn spell(flag: &Arg, value: &str) -> Option<String> {
    let is = |type_| flag.get_value_parser().type_id() == type_;
    let integers = [
        TypeId::of::<i32>(),
        TypeId::of::<i64>(),
        TypeId::of::<NonZeroU32>(),
        TypeId::of::<NonZeroUsize>(),
    ];
    match value {
        "1" | "t" | "T" | "TRUE" | "True" if is_switch(flag) => Some("true".to_owned()),
        "0" | "f" | "F" | "FALSE" | "False" if is_switch(flag) => Some("false".to_owned()),
        _ if is(TypeId::of::<Duration>()) => {
            Some(humantime::format_duration(duration(value)?).to_string())
        }
        _ if integers.into_iter().any(is) => Some(integer(value)?.to_string()),
        _ => None,
    }
}

/// Such as `1h30m`, `.5s` or `+300µs`.
fn duration(text: &str) -> Option<Duration> {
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

/// Such as `1_000`, `0x10` or `010`, which is 8.
fn integer(text: &str) -> Option<i64> {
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
        fn durations(h in 0..999_u64, m in 0..999_u64, ms in 0..999_u64) {
            let expected = Some(Duration::from_millis(h * 3_600_000 + m * 60_000 + ms));
            for rest in [format!("{ms}ms"), format!(".{ms:03}s"), format!("{ms}000.µs")] {
                prop_assert_eq!(duration(&format!("+{h}h{m}m{rest}")), expected);
            }
        }

        #[test]
        fn integers(n in 0..i64::MAX) {
            for text in [format!("{n}"), format!("0X_{n:X}"), format!("0{n:o}"), format!("{n:#b}")] {
                prop_assert_eq!([integer(&text), integer(&format!("-{text}"))], [Some(n), Some(-n)]);
            }
        }

        #[test]
        fn other_text_is_not_a_value(text in "[-+0-9.hmsµx_]{0,30}[ :zé][0-9hms]{0,4}") {
            prop_assert_eq!((duration(&text), integer(&text)), (None, None));
        }
    }
}
