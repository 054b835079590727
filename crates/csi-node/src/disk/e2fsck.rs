//! Runs the `e2fsck` checks that may write to an ext4 filesystem.

use std::process::{Command, Output};
use std::time::Duration;
use std::{env, fs};

use tonic::Status;

use crate::tool::{ToolTimeout, output_with_input};

/// The environment variable that tells `e2fsck` where its configuration file is.
const CONFIG_VARIABLE: &str = "E2FSCK_CONFIG";
const DEFAULT_CONFIG_FILE: &str = "/etc/e2fsck.conf";

/// The `e2fsck.conf` section that stops `e2fsck` from creating a missing `lost+found`. `e2fsck`
/// calls that problem 0x030004.
const KEEP_ROOT_DIRECTORY: &str = "
[problems]
0x030004 = {
    force_no = true
    no_ok = true
    no_nomsg = true
}
";

/// The `e2fsck.conf` section that lets `e2fsck -p` clean up the orphan list, which holds the files
/// that were deleted while open.
///
/// After any error, ext4 drops the head of that list, and leaves its links in the deletion times of
/// the inodes. The repair changes only that field, and clears it if the file still has a link.
const CLEAN_UP_ORPHAN_LIST: &str = "
[problems]
0x010036 = {
    preen_ok = true
}
0x010037 = {
    preen_ok = true
}
";

/// Runs an `e2fsck` command that may clean up the orphan list, but may not create `lost+found`.
///
/// `lost+found` needs a new block. If thin-provisioned storage has no free space, writing that
/// block fails, but the directory entry that points to it is still written. That damages the
/// filesystem. No automatic repair needs the directory.
pub(super) fn run(e2fsck: &mut Command, idle_timeout: Duration) -> Result<Output, Status> {
    let config_file = env::var_os(CONFIG_VARIABLE).unwrap_or_else(|| DEFAULT_CONFIG_FILE.into());
    let mut config = fs::read(config_file).unwrap_or_default();
    config.extend(KEEP_ROOT_DIRECTORY.as_bytes());
    config.extend(CLEAN_UP_ORPHAN_LIST.as_bytes());
    e2fsck.env(CONFIG_VARIABLE, "/proc/self/fd/0");
    output_with_input(e2fsck, &config, ToolTimeout::Idle(idle_timeout))
}
