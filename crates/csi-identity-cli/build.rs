//! Sets the variable `VERSION` to the text that `csi-identity --version` prints.

use std::path::Path;
use std::process::Command;

fn main() {
    let mut version = std::env::var("CARGO_PKG_VERSION").unwrap_or_default();
    // If the crate was unpacked inside another Git repository, that repository's commit is wrong.
    if Path::new("../../.git").exists() {
        if let Some(commit) = git(&["rev-parse", "--short", "HEAD"]) {
            version += &format!(" ({commit})");
        }
        // Every commit and checkout appends to this log.
        if let Some(log) = git(&["rev-parse", "--git-path", "logs/HEAD"]) {
            println!("cargo::rerun-if-changed={log}");
        }
    }
    println!("cargo::rustc-env=VERSION={version}, CSI 1.14");
}

/// Runs git and returns its trimmed output, or `None` if git is missing or fails.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    if !output.status.success() {
        return None;
    }
    Some(String::from_utf8(output.stdout).ok()?.trim().to_owned())
}
