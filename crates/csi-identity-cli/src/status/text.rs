//! Prints the status of drivers as text, in a form that shows the problems on the first screen.

use std::collections::BTreeSet;
use std::io::{self, Write};

use csi_controllers::status::{Driver, NodeState};

use super::summary::{
    DriverSummary, Group, count_with_noun, group_by, list_controllers, list_examples,
    missing_leaders, nodes_by_capabilities, nodes_by_version, pause_stops_work, replica_name,
    waiting_by_kind,
};
use crate::output::printable;

/// The placeholder in the status report for a value that could not be read from the cluster.
const UNKNOWN: &str = "?";

/// The number of problems that `csi-identity status` lists below its table of drivers. This number
/// is divided among the drivers that have problems.
const MAX_PROBLEMS: usize = 10;

/// The maximum number of characters in one problem or warning that `csi-identity status` prints
/// below its table.
const MAX_LINE_CHARS: usize = 480;

/// Writes a table with one row for each driver, followed by the problems and warnings of all
/// drivers.
pub(super) fn write_table(
    out: &mut dyn Write,
    drivers: &[DriverSummary],
    unchecked: &[String],
) -> io::Result<()> {
    if drivers.is_empty() {
        writeln!(out, "No CSI driver found.")?;
        return write_section(out, "Unknown", unchecked);
    }
    let mut rows = vec![["DRIVER", "VERSIONS", "READY", "LEADER", "WAITING"].map(str::to_owned)];
    let drivers_with_problems =
        drivers.iter().filter(|summary| !summary.problems.is_empty()).count();
    let problems_per_driver = (MAX_PROBLEMS / drivers_with_problems.max(1)).max(1);
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    let mut unknown = Vec::new();
    for summary in drivers {
        let driver = summary.driver;
        let name = &driver.name;
        let ready = format!("{}/{}", format_count(summary.ready), format_count(driver.registered));
        rows.push([
            name.clone(),
            version_list(driver),
            ready,
            main_leader(driver),
            waiting_list(driver),
        ]);
        let format_line = |text: &String| format!("{name}: {}", truncate_line(text));
        // One extra problem is shown in full, because the line "1 more" would take the same space.
        let shown = if summary.problems.len() == problems_per_driver + 1 {
            problems_per_driver + 1
        } else {
            problems_per_driver
        };
        problems.extend(summary.problems.iter().take(shown).map(format_line));
        let more = summary.problems.len().saturating_sub(shown);
        if more > 0 {
            problems.push(format!("{name}: {more} more; see `csi-identity status {name}`"));
        }
        warnings.extend(summary.warnings.iter().map(format_line));
        unknown.extend(summary.unknown.iter().map(format_line));
    }
    write_columns(out, &rows)?;
    write_section(out, "Problems", &problems)?;
    write_section(out, "Warnings", &warnings)?;
    write_section(out, "Unknown", &[&unknown, unchecked].concat())
}

/// Writes the full status of one driver, followed by a `kubectl debug` command for further
/// diagnosis. `kubectl_flags` select the cluster in that command.
pub(super) fn write_details(
    out: &mut dyn Write,
    summary: &DriverSummary,
    unchecked: &[String],
    kubectl_flags: &str,
) -> io::Result<()> {
    let driver = summary.driver;
    let capabilities = nodes_by_capabilities(driver).into_iter().next().map(|group| group.key);
    let ready = format_count(summary.ready);
    let registered = format_count(driver.registered);
    let rows = [
        ("Driver:", driver.name.clone()),
        ("Versions:", version_list(driver)),
        ("Capabilities:", capabilities.unwrap_or_else(|| UNKNOWN.to_owned())),
        ("Nodes:", format!("{ready} ready of {registered} registered")),
        ("Controllers:", controller_state(driver).to_owned()),
        ("Leaders:", leader_list(driver)),
        ("Waiting:", waiting_list(driver)),
    ];
    write_columns(out, &rows.map(|(title, value)| [title.to_owned(), value]))?;
    write_section(out, "Problems", &summary.problems)?;
    write_section(out, "Warnings", &summary.warnings)?;
    write_section(out, "Good to know", &summary.notes)?;
    write_section(out, "Unknown", &[&summary.unknown, unchecked].concat())?;

    write_debug_command(out, driver, kubectl_flags)
}

/// Prints the command that deletes the Lease, for each controller that has no leader. A Lease does
/// not show whether its controller has failed or was removed.
pub(super) fn write_lease_advice(
    out: &mut dyn Write,
    drivers: &[Driver],
    kubectl_flags: &str,
) -> io::Result<()> {
    for leader in drivers.iter().flat_map(missing_leaders) {
        let (namespace, name) = leader.lease.split_once('/').unwrap_or_default();
        let command = format!("kubectl{kubectl_flags} delete lease -n {namespace} {name}");
        writeln!(
            out,
            "\nIf the {} was removed on purpose, delete its unused Lease:",
            leader.controller
        )?;
        writeln!(out, "  {}", printable(&command))?;
    }
    Ok(())
}

/// Prints a `kubectl debug` command with which the user can run `csi-identity doctor` on the node
/// where the driver is least healthy.
fn write_debug_command(
    out: &mut dyn Write,
    driver: &Driver,
    kubectl_flags: &str,
) -> io::Result<()> {
    let node = shell_word(node_to_examine(driver).unwrap_or("NODE"));
    let name = shell_word(&driver.name);
    let image = shell_word(driver.image.as_deref().unwrap_or("IMAGE"));
    // Pod Security may refuse a privileged pod in any other namespace.
    let namespace = driver.node_namespace.as_deref().map(shell_word);
    let namespace = namespace.map(|name| format!(" -n {name}")).unwrap_or_default();
    let command = format!(
        "kubectl{kubectl_flags} debug node/{node}{namespace} -it --profile=sysadmin \
         --image={image} --arguments-only -- doctor {name}"
    );
    let hint =
        if image == "IMAGE" { ", with your own build of the image csi-identity" } else { "" };
    writeln!(out, "\nTo examine a node{hint}:\n  {command}")
}

/// Escapes the control characters in a word of a shell command, and quotes the word if necessary.
pub(super) fn shell_word(word: &str) -> String {
    // Quoting fails only for a zero character, which `printable` has replaced.
    shlex::try_quote(&printable(word)).unwrap_or_default().into_owned()
}

/// Chooses the node for the `kubectl debug` command that the report suggests: the node where the
/// driver is least healthy, unless that node is down. A node with a stuck mount wins a tie.
fn node_to_examine(driver: &Driver) -> Option<&str> {
    let stuck_mounts = driver.mounts.iter().flatten().filter(|mount| mount.stuck);
    let nodes_with_stuck_mounts: BTreeSet<_> =
        stuck_mounts.filter_map(|mount| mount.node.as_ref()).collect();
    let worst_node = driver
        .nodes
        .iter()
        .filter(|node| node.state != NodeState::NodeDown)
        .min_by_key(|node| (node.state, !nodes_with_stuck_mounts.contains(&node.name)));
    match worst_node {
        Some(node) => Some(&node.name),
        None => driver.absent_from.first().map(String::as_str),
    }
}

/// Describes the state of the driver's controllers in a few words. The result is never "ready",
/// because controllers report only failures.
fn controller_state(driver: &Driver) -> &'static str {
    if driver.pauses.iter().flatten().any(|pause| pause_stops_work(driver, pause)) {
        return "paused";
    }
    match driver.outages.as_deref() {
        Some([_, ..]) => "calls are failing",
        Some([]) => "unknown (no failing calls reported)",
        None => "unknown",
    }
}

/// Formats the driver's versions. Each version gets its number of nodes, unless all nodes are known
/// to run the same version.
fn version_list(driver: &Driver) -> String {
    match &nodes_by_version(driver)[..] {
        [] => UNKNOWN.to_owned(),
        [group] if group.items.len() == driver.nodes.len() => group.key.to_owned(),
        groups => list_examples(groups.iter().map(|Group { key: version, items: nodes }| {
            format!("{version} ({})", count_with_noun(nodes.len(), "node"))
        })),
    }
}

/// Formats the column LEADER of the status table: the controller pod that holds the most Leases,
/// and the number of other pods that hold a Lease, such as `ctl-0 +1`.
fn main_leader(driver: &Driver) -> String {
    let Some(leaders) = &driver.leaders else { return UNKNOWN.to_owned() };
    if leaders.is_empty() {
        return "-".to_owned();
    }
    let holders = leaders.iter().filter_map(|leader| leader.holder.as_deref());
    match &group_by(holders, replica_name)[..] {
        [] => "none".to_owned(),
        [only] => only.key.to_owned(),
        [first, others @ ..] => format!("{} +{}", first.key, others.len()),
    }
}

/// Formats each pod that holds leader Leases, followed by the controllers that the pod leads, such
/// as `ctl-0 (provisioner), none (attacher)`.
fn leader_list(driver: &Driver) -> String {
    let leaders = driver.leaders.as_deref().unwrap_or_default();
    if leaders.is_empty() {
        return main_leader(driver);
    }
    let groups = group_by(leaders, |leader| leader.holder.as_deref().map_or("none", replica_name));
    let replicas: Vec<_> = groups
        .iter()
        .map(|group| format!("{} ({})", group.key, list_controllers(&group.items)))
        .collect();
    replicas.join(", ")
}

/// Formats the number of waiting objects of each kind, such as `4 PVCs, 2 attachments`.
fn waiting_list(driver: &Driver) -> String {
    let mut counts = Vec::new();
    for kind in waiting_by_kind(driver) {
        match kind.objects {
            None => counts.push(format!("{UNKNOWN} {}s", kind.noun)),
            Some([]) => {}
            Some(objects) => counts.push(count_with_noun(objects.len(), kind.noun)),
        }
    }
    if counts.is_empty() { "-".to_owned() } else { counts.join(", ") }
}

/// Formats a count, or returns `?` if the count is unknown.
fn format_count(count: Option<usize>) -> String {
    count.map_or_else(|| UNKNOWN.to_owned(), |count| count.to_string())
}

/// Shortens a text to [`MAX_LINE_CHARS`] characters, and marks the cut with ` ... `. The middle is
/// removed, because an error has its subject at the start, and its cause at the end.
fn truncate_line(text: &str) -> String {
    let chars: Vec<char> = text.chars().collect();
    if chars.len() <= MAX_LINE_CHARS {
        return text.to_owned();
    }
    let tail_length = MAX_LINE_CHARS / 4;
    let head = String::from_iter(&chars[..MAX_LINE_CHARS - tail_length]);
    let tail = String::from_iter(&chars[chars.len() - tail_length..]);
    format!("{head} ... {tail}")
}

/// Writes rows as a table with aligned columns, and escapes the control characters in each cell.
fn write_columns<const N: usize>(out: &mut dyn Write, rows: &[[String; N]]) -> io::Result<()> {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|cell| printable(cell))).collect();
    let length = |cell: &String| cell.chars().count();
    let width = |column: usize| rows.iter().map(|row| length(&row[column])).max().unwrap_or(0);
    for row in &rows {
        let mut line = String::new();
        for (column, cell) in row.iter().enumerate() {
            let padding = " ".repeat(width(column) + 2 - length(cell));
            line += &format!("{cell}{padding}");
        }
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Writes a title and a bulleted list, or nothing if the list is empty.
fn write_section(out: &mut dyn Write, title: &str, lines: &[String]) -> io::Result<()> {
    if lines.is_empty() {
        return Ok(());
    }
    writeln!(out, "\n{title}:")?;
    for line in lines {
        writeln!(out, "- {}", printable(line))?;
    }
    Ok(())
}
