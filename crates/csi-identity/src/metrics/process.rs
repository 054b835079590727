//! The `process_*` metrics that Prometheus' client libraries export, read from `/proc`.

use std::fmt::Write;
use std::fs;

/// The number of clock ticks per second in `/proc/self/stat`. Linux keeps this value constant for
/// user space.
const TICKS_PER_SECOND: f64 = 100.0;

/// The number of the field `utime` in `/proc/PID/stat`: the CPU time in user mode.
const USER_TIME_FIELD: usize = 14;

/// The number of the field `stime` in `/proc/PID/stat`: the CPU time in kernel mode.
const KERNEL_TIME_FIELD: usize = 15;

/// The number of the field `starttime` in `/proc/PID/stat`: the time from boot to process start.
const START_TIME_FIELD: usize = 22;

/// Appends the `process_*` metrics to `text`. A metric that cannot be read from `/proc` is omitted.
pub(super) fn append_process_metrics(text: &mut String) {
    let read_proc_file = |file| fs::read_to_string(format!("/proc/{file}")).unwrap_or_default();
    let stat = read_proc_file("self/stat");
    let status = read_proc_file("self/status");
    let limits = read_proc_file("self/limits");
    let system_stat = read_proc_file("stat");

    let seconds = |field| Some(stat_field(&stat, field)? / TICKS_PER_SECOND);
    let bytes = |name| Some(number_after(&status, name)? * 1024.0);
    let sum = |first: Option<f64>, second: Option<f64>| Some(first? + second?);
    let cpu_time = sum(seconds(USER_TIME_FIELD), seconds(KERNEL_TIME_FIELD));
    let boot_time = number_after(&system_stat, "btime");
    let start_time = sum(boot_time, seconds(START_TIME_FIELD));
    let open_files = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
    let max_open_files = number_after(&limits, "Max open files");

    for (name, metric_type, help, value) in [
        ("cpu_seconds_total", "counter", "User and system CPU time", cpu_time),
        ("resident_memory_bytes", "gauge", "Resident memory", bytes("VmRSS:")),
        ("virtual_memory_bytes", "gauge", "Virtual memory", bytes("VmSize:")),
        ("open_fds", "gauge", "Open file descriptors", open_files),
        ("max_fds", "gauge", "Limit of open file descriptors", max_open_files),
        ("start_time_seconds", "gauge", "Start time since the Unix epoch", start_time),
    ] {
        // A driver may export these metrics itself, and a name must not appear twice.
        let name = format!("process_{name}");
        if let Some(value) = value
            && !text.contains(&format!("\n{name}"))
        {
            _ = writeln!(
                text,
                "# HELP {name} {help}.\n# TYPE {name} {metric_type}\n{name} {value}"
            );
        }
    }
}

/// Returns a numeric field of `/proc/PID/stat`, counted from 1 as in proc(5). The parsing starts
/// after the second field, because that field is the process name and can contain spaces and
/// parentheses.
fn stat_field(stat: &str, field: usize) -> Option<f64> {
    let (_, from_third) = stat.rsplit_once(") ")?;
    from_third.split(' ').nth(field - 3)?.parse().ok()
}

/// Finds the line of `text` that starts with `name`, and returns the first number after the name.
fn number_after(text: &str, name: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    #[test]
    fn process_metrics_have_plausible_values_and_omit_a_metric_that_the_driver_already_exports() {
        let mut text = String::from("\nprocess_open_fds 7\n");
        append_process_metrics(&mut text);
        let value = |name| number_after(&text, name).expect(name);
        let age = UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - value("process_start_time_seconds");
        assert!((-2.0..3600.0).contains(&age), "{text}");
        assert!(
            (1e6..value("process_virtual_memory_bytes"))
                .contains(&value("process_resident_memory_bytes"))
        );
        assert!(
            value("process_cpu_seconds_total") <= 1024.0 * (age + 2.0)
                && value("process_max_fds") > 7.0
        );
        assert_eq!(text.matches("process_open_fds").count(), 1);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn proc_pid_stat_is_parsed_correctly_if_the_process_name_has_spaces_or_parentheses(name in "[() a1]{0,15}", ticks: u32) {
            prop_assert_eq!(stat_field(&format!("1 ({name}) S {ticks} 0"), 4), Some(ticks.into()));
        }
    }
}
