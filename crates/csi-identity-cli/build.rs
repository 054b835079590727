//! Sets the variable `VERSION` to the text that `--version` prints, in csi-identity and csi-driver-loop.

use std::path::Path;
use std::process::Command;

fn main() {
    let mut version = std::env::var("CARGO_PKG_VERSION").unwrap_or_default();
    // If the crate was unpacked inside another Git repository, that repository's commit is wrong.
    if Path::new("../../.git").try_exists().unwrap_or(false) {
        if let Some(commit) = git(&["rev-parse", "--short", "HEAD"]).or_else(logged_commit) {
            version += &format!(" ({commit})");
        }
        // Every commit and checkout appends to this log.
        if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
            println!("cargo::rerun-if-changed={log}");
        }
    }
    println!("cargo::rustc-env=VERSION={version}, CSI 1.14");
}

/// Returns the commit in the last line of Git's log of HEAD. The build of a container image gets only
/// this file of the repository.
fn logged_commit() -> Option<String> {
    let log = std::fs::read("../../.git/logs/HEAD").ok()?;
    let log = String::from_utf8_lossy(&log);
    Some(log.lines().last()?.split(' ').nth(1)?.get(..8)?.to_owned())
}

/// Runs git and returns its trimmed output, or `None` if git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
