//! What the driver asks the kernel: its version, and its mounts.

use anyhow::bail;
use csi_identity::Mounts;
use csi_node::At;
use tonic::Status;

/// XFS volumes need it: today's `mkfs.xfs` makes file systems that older kernels do not mount.
const OLDEST_KERNEL: (u32, u32) = (5, 10);

/// All mounts that this process sees.
pub(crate) fn mounts() -> Result<Mounts, Status> {
    Mounts::read().at("/proc/self/mountinfo")
}

/// Fails on a kernel that is too old for the driver.
pub(crate) fn check_kernel(release: &str) -> anyhow::Result<()> {
    let mut numbers = release.split(['.', '-']).map_while(|number| number.parse().ok());
    let version = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    if version < OLDEST_KERNEL {
        let (major, minor) = OLDEST_KERNEL;
        bail!("Linux {release} is too old: expected {major}.{minor} or later");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_kernels_are_refused() {
        for release in ["5.10.0-38-amd64", "5.10", "6.1.0", "6.18.44-fc", "7-rc1"] {
            check_kernel(release).unwrap();
        }
        for release in ["5.9.16", "4.18.0-553.el8", ""] {
            let error = check_kernel(release).unwrap_err().to_string();
            assert_eq!(error, format!("Linux {release} is too old: expected 5.10 or later"));
        }
    }
}
