//! Proves that a Lease's holder was an earlier process of this pod, and that the holder has ended.
//!
//! Names prove nothing. Pods with `hostNetwork` share a host name, and a StatefulSet reuses the name
//! of a force-deleted pod that may still run. Even a pod's UID is not enough, because two processes
//! of one pod can compete for a Lease.
//!
//! So each process locks a *key*, which describes the Lease, the pod and the network namespace. The
//! lock is an abstract Unix socket: only one process of a network namespace can bind its name, and
//! the kernel frees the name when that process ends. The socket needs no writable directory, and a
//! pod keeps its network namespace when a container restarts.
//!
//! The leader writes a *proof* into the Lease: a hash of the key and of its process identity. If
//! another process later locks the same key, the leader has ended. A process without the lock
//! writes no proof, and waits for the Lease like any other replica.

use std::os::unix::net::UnixDatagram;
use std::{fs, io, process};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use sha2::{Digest, Sha256};

use crate::config::resolved::{ResolvedConfig, host_name};

/// The lock on one key. Dropping the value frees the key, so the controller has to stop first.
pub(super) struct RestartLock {
    pub(super) key: String,
    _socket: UnixDatagram,
}

impl RestartLock {
    /// Locks this pod's key for a Lease. Fails if another process has the lock, or without `/proc`.
    pub(super) fn acquire(lease: &str, config: &ResolvedConfig) -> io::Result<Self> {
        let mounts = fs::read("/proc/self/mountinfo")?;
        let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let network = fs::read_link("/proc/thread-self/ns/net")?;
        let scope = lock_scope(
            &String::from_utf8_lossy(&mounts),
            process::id(),
            &boot_id,
            &network.to_string_lossy(),
        );
        let replica = config.replica_name();
        let configured_uid = config.pod_uid.as_deref().unwrap_or_default();
        let key = hash(&[&scope, lease, &host_name(), &replica, configured_uid]);
        let socket = bind_abstract_socket(&format!("csi-identity/{replica:.40}/{key}"))?;
        Ok(Self { key, _socket: socket })
    }
}

/// Returns the proof that the process with this identity has locked `key`. The proof depends on the
/// identity, because upstream sidecars keep the annotation when they take the Lease.
pub(super) fn restart_proof(key: &str, process_identity: &str) -> String {
    hash(&[key, process_identity])
}

/// Identifies the pod and the network namespace. Running processes with the same scope see each
/// other's locks. No part comes from flags or variables, because a chart can set those to constants.
fn lock_scope(mountinfo: &str, process_id: u32, boot_id: &str, network: &str) -> String {
    match mounted_pod_uid(mountinfo) {
        // A container's first process is in the pod's network namespace, and a pod has only one at
        // a time. This scope survives a reboot of the node. A static pod's UID has no dashes, and is
        // not unique: it is a hash of the manifest and the node's name.
        Some(uid) if process_id == 1 && uid.contains('-') => uid.to_owned(),
        uid => hash(&[uid.unwrap_or_default(), boot_id, network]),
    }
}

/// Returns the UID of the pod whose file `pods/UID/etc-hosts` the kubelet has mounted at
/// `/etc/hosts`.
fn mounted_pod_uid(mountinfo: &str) -> Option<&str> {
    let mount = mountinfo.lines().rfind(|line| line.split(' ').nth(4) == Some("/etc/hosts"))?;
    let source = mount.split(' ').nth(3)?;
    let (directory, uid) = source.strip_suffix("/etc-hosts")?.rsplit_once('/')?;
    directory.ends_with("/pods").then_some(uid)
}

fn hash(parts: &[&str]) -> String {
    URL_SAFE_NO_PAD.encode(Sha256::digest(parts.join("\0")))
}

/// Binds a socket that only occupies its name, and accepts no data.
#[cfg(target_os = "linux")]
fn bind_abstract_socket(name: &str) -> io::Result<UnixDatagram> {
    use std::os::linux::net::SocketAddrExt;
    use std::os::unix::net::SocketAddr;

    let socket = UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(name)?)?;
    // Some sandboxes cannot shut down a socket without a peer. The lock works anyway.
    _ = socket.shutdown(std::net::Shutdown::Both);
    Ok(socket)
}

#[cfg(not(target_os = "linux"))]
fn bind_abstract_socket(_: &str) -> io::Result<UnixDatagram> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn mount(source: &str, target: &str) -> String {
        format!("91 80 8:1 {source} {target} rw,relatime - ext4 /dev/sda1 rw\n")
    }

    #[test]
    fn only_the_first_process_of_a_pod_keeps_its_scope_in_another_network_namespace() {
        let pod = &*mount("/var/lib/kubelet/pods/a-1/etc-hosts", "/etc/hosts");
        let other_pod = &*mount("/var/lib/kubelet/pods/b-1/etc-hosts", "/etc/hosts");
        let static_pod = &*mount("/var/lib/kubelet/pods/a1/etc-hosts", "/etc/hosts");
        let no_pod = &*mount("/srv/a/etc-hosts", "/etc/hosts");
        for (mounts, process_id, is_kept) in
            [(pod, 1, true), (pod, 7, false), (static_pod, 1, false), (no_pod, 1, false)]
        {
            let scope = lock_scope(mounts, process_id, "boot", "net");
            assert_eq!(scope == lock_scope(mounts, process_id, "other", "net"), is_kept);
            assert_eq!(scope == lock_scope(mounts, process_id, "boot", "other"), is_kept);
            assert_ne!(scope, lock_scope(other_pod, process_id, "boot", "net"));
        }
        assert_eq!(lock_scope(pod, 7, "boot", "net"), lock_scope(pod, 8, "boot", "net"));
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

        #[test]
        fn the_pod_uid_comes_only_from_the_visible_mount_at_etc_hosts(
            root in "(/[a-z]{1,5}|/pods){0,3}",
            uid in "[0-9a-f-]{32,36}",
            noise in "[ -~\n]{0,80}",
        ) {
            let foreign = format!("{noise}\n{}", mount("/pods/b/etc-hosts", "/host/etc/hosts"));
            prop_assert_eq!(mounted_pod_uid(&foreign), None);
            let own = mount(&format!("{root}/pods/{uid}/etc-hosts"), "/etc/hosts");
            let mounts = format!("{foreign}{own}{foreign}");
            prop_assert_eq!(mounted_pod_uid(&mounts), Some(&*uid));
            let covered = mounts + &mount("/etc/hosts", "/etc/hosts");
            prop_assert_eq!(mounted_pod_uid(&covered), None);
        }
    }
}
