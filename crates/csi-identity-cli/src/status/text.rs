//! Prints the status of drivers as text, in a form that shows the problems on the first screen.

use std::collections::BTreeSet;
use std::io::{self, Write};

use csi_controllers::status::{Driver, NodeState, Waiting};

use super::summary::{
    DriverSummary, count_with_noun, group_by, list_examples, nodes_by_capabilities,
    nodes_by_version, pause_stops_work, replica_name, waiting_by_kind,
};
use crate::output::printable;

/// The placeholder for a value that could not be read from the cluster.
const UNKNOWN: &str = "?";
/// The number of problems that are listed below the table, for all drivers together.
const MAX_PROBLEMS: usize = 10;
/// The maximum length of a sentence below the table. The limit is generous, because the reason is
/// at the end of the sentence.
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
    let troubled = drivers.iter().filter(|it| !it.problems.is_empty()).count();
    let share = (MAX_PROBLEMS / troubled.max(1)).max(1);
    let mut problems = Vec::new();
    let mut warnings = Vec::new();
    let mut unknown = Vec::new();
    for summary @ DriverSummary { driver, .. } in drivers {
        let name = &driver.name;
        let ready = format!("{}/{}", format_count(summary.ready), format_count(driver.registered));
        rows.push([
            name.clone(),
            version_list(driver),
            ready,
            main_leader(driver),
            waiting_list(driver),
        ]);
        let line = |text: &String| format!("{name}: {}", truncate_line(text));
        // A last problem takes no more room than the line that would count it.
        let shown = if summary.problems.len() == share + 1 { share + 1 } else { share };
        problems.extend(summary.problems.iter().take(shown).map(line));
        if let more @ 1.. = summary.problems.len().saturating_sub(shown) {
            problems.push(format!("{name}: {more} more; see `csi-identity status {name}`"));
        }
        warnings.extend(summary.warnings.iter().map(line));
        unknown.extend(summary.unknown.iter().map(line));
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
    flags: &str,
) -> io::Result<()> {
    let driver = summary.driver;
    let capabilities = nodes_by_capabilities(driver).into_iter().next().map(|(list, _)| list);
    let (ready, registered) = (format_count(summary.ready), format_count(driver.registered));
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

    let (node, name) = (node_to_examine(driver).unwrap_or("NODE"), &driver.name);
    let image = driver.image.as_deref().filter(|image| is_shell_safe(image)).unwrap_or("IMAGE");
    let command = format!(
        "kubectl{flags} debug node/{node} -it --profile=sysadmin --image={image} \
         --arguments-only -- doctor {name}"
    );
    let hint =
        if image == "IMAGE" { ", with your own build of the image csi-identity" } else { "" };
    writeln!(out, "\nTo examine a node{hint}:\n  {}", printable(&command))
}

/// Returns whether an image name can be put into a shell command without quotes.
fn is_shell_safe(image: &str) -> bool {
    image.chars().all(|letter| letter.is_ascii_alphanumeric() || "._-/:@".contains(letter))
}

/// Chooses the node for the debug command: the node with the worst driver state that can still
/// start a pod. Among equal nodes, a node with a stuck mount is preferred.
fn node_to_examine(driver: &Driver) -> Option<&str> {
    let running = driver.nodes.iter().filter(|it| it.state != NodeState::NodeDown);
    let stuck = driver.mounts.iter().flatten().filter(|it| it.stuck);
    let failing: BTreeSet<_> = stuck.filter_map(|it| it.node.as_ref()).collect();
    let worst = running.min_by_key(|it| (it.state, !failing.contains(&it.name)));
    worst.map(|it| &it.name).or(driver.absent_from.first()).map(String::as_str)
}

/// Describes the state of the driver's controllers in a few words. The result is never "ready",
/// because controllers report only failures.
fn controller_state(driver: &Driver) -> &'static str {
    match driver.outages.as_deref() {
        _ if driver.pauses.iter().flatten().any(|pause| pause_stops_work(driver, pause)) => {
            "paused"
        }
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
        [(version, nodes)] if nodes.len() == driver.nodes.len() => (*version).to_owned(),
        all => list_examples(
            all.iter()
                .map(|(it, nodes)| format!("{it} ({})", count_with_noun(nodes.len(), "node"))),
        ),
    }
}

/// Formats the table cell for the leader: the replica that holds the most Leases, and the number of
/// other replicas that hold a Lease, such as `ctl-0 +1`.
fn main_leader(driver: &Driver) -> String {
    let Some(leaders) = &driver.leaders else { return UNKNOWN.to_owned() };
    match &group_by(leaders.iter().filter_map(|it| it.holder.as_deref()), replica_name)[..] {
        [] if leaders.is_empty() => "-".to_owned(),
        [] => "none".to_owned(),
        [(only, _)] => (*only).to_owned(),
        [(first, _), others @ ..] => format!("{first} +{}", others.len()),
    }
}

/// Formats each leader replica with its controllers, such as `ctl-0 (provisioner), none
/// (attacher)`.
fn leader_list(driver: &Driver) -> String {
    let Some(leaders @ [_, ..]) = driver.leaders.as_deref() else { return main_leader(driver) };
    let holders = group_by(leaders, |it| it.holder.as_deref().map_or("none", replica_name));
    let holders = holders.iter().map(|(holder, leases)| {
        let controllers: Vec<_> = leases.iter().map(|it| it.controller.as_str()).collect();
        format!("{holder} ({})", controllers.join(", "))
    });
    holders.collect::<Vec<_>>().join(", ")
}

/// Formats the number of waiting objects of each kind, such as `4 PVCs, 2 attachments`.
fn waiting_list(driver: &Driver) -> String {
    let part = |(noun, all): (_, Option<&[Waiting]>)| match all {
        None => Some(format!("{UNKNOWN} {noun}s")),
        Some([]) => None,
        Some(all) => Some(count_with_noun(all.len(), noun)),
    };
    let parts: Vec<_> = waiting_by_kind(driver).into_iter().filter_map(part).collect();
    if parts.is_empty() { "-".to_owned() } else { parts.join(", ") }
}

/// Formats a count, or returns `?` if the count is unknown.
fn format_count(number: Option<usize>) -> String {
    number.map_or_else(|| UNKNOWN.to_owned(), |it| it.to_string())
}

/// Cuts a text after [`MAX_LINE_CHARS`] characters, and marks the cut with `...`.
fn truncate_line(text: &str) -> String {
    match text.char_indices().nth(MAX_LINE_CHARS) {
        Some((end, _)) => format!("{}...", &text[..end]),
        None => text.to_owned(),
    }
}

/// Writes rows as a table with aligned columns, and escapes the control characters in each cell.
fn write_columns<const N: usize>(out: &mut dyn Write, rows: &[[String; N]]) -> io::Result<()> {
    let rows: Vec<_> = rows.iter().map(|row| row.each_ref().map(|it| printable(it))).collect();
    let length = |cell: &String| cell.chars().count();
    let width = |column: usize| rows.iter().map(|row| length(&row[column])).max().unwrap_or(0);
    for row in &rows {
        let padded =
            |(column, cell)| format!("{cell}{}", " ".repeat(width(column) + 2 - length(cell)));
        let line: String = row.iter().enumerate().map(padded).collect();
        writeln!(out, "{}", line.trim_end())?;
    }
    Ok(())
}

/// Writes a title and a bulleted list, or nothing if the list is empty.
fn write_section(out: &mut dyn Write, title: &str, lines: &[String]) -> io::Result<()> {
    if !lines.is_empty() {
        writeln!(out, "\n{title}:")?;
    }
    lines.iter().try_for_each(|line| writeln!(out, "- {}", printable(line)))
}
