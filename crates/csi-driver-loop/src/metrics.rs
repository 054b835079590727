//! Writes the Prometheus metrics of pools and volumes. The values come from memory, never from a
//! disk.
//!
//! This module writes the text directly, because a registry would keep a second copy of each
//! volume's labels. Writing to a `String` cannot fail, so the code ignores the results of `write!`.
//!
//! A node exports no series for a pool that the node does not have.

use std::collections::BTreeMap;
use std::fmt::Write;

use crate::open_pool::usage::VolumeUsage;
use crate::pool::{PoolState, PoolStatus};

/// A Prometheus gauge that has one series for each pool or each volume.
struct Gauge<T> {
    /// The end of the metric's name, after `csi_loop_pool_` or `csi_loop_volume_`.
    name: &'static str,
    help: &'static str,
    /// Returns the value of the gauge for a pool or volume, or `None` if the value is unknown.
    read: fn(&T) -> Option<u64>,
}

const POOL_GAUGES: [Gauge<PoolStatus>; 10] = [
    Gauge {
        name: "up",
        help: "Whether pods can write to the pool's volumes",
        read: |pool| Some(pool.health.state.is_up().into()),
    },
    Gauge {
        name: "unsafe",
        help: "Whether the pool's filesystem can lose volumes, and the user has not accepted that",
        read: |pool| Some(pool.open_pool.as_ref()?.check_filesystem_is_allowed().is_err().into()),
    },
    Gauge {
        name: "size_bytes",
        help: "Size of the pool's disk",
        read: |pool| Some(pool.free_space?.size),
    },
    Gauge {
        name: "free_bytes",
        help: "Free space on the pool's disk",
        read: |pool| Some(pool.free_space?.free),
    },
    Gauge {
        name: "available_bytes",
        help: "Free space for new volumes",
        read: |pool| {
            let is_allowed = pool.open_pool.as_ref()?.check_filesystem_is_allowed().is_ok();
            Some(if is_allowed { pool.free_space?.capacity() } else { 0 })
        },
    },
    Gauge {
        name: "keep_free_bytes",
        help: "Space that stays free for the kubelet",
        read: |pool| Some(pool.free_space?.kept_for_kubelet),
    },
    Gauge {
        name: "allocated_bytes",
        help: "Disk space that the pool's volumes and snapshots use",
        read: |pool| Some(pool.usage.as_ref()?.allocated),
    },
    Gauge {
        name: "promised_bytes",
        help: "Disk space that the pool would use if all its volumes were full",
        read: |pool| Some(pool.usage.as_ref()?.promised),
    },
    Gauge {
        name: "volumes",
        help: "Number of volumes in the pool",
        read: |pool| Some(pool.usage.as_ref()?.volumes.len() as u64),
    },
    Gauge {
        name: "snapshots",
        help: "Number of snapshots in the pool",
        read: |pool| Some(pool.usage.as_ref()?.snapshot_count as u64),
    },
];

const VOLUME_GAUGES: [Gauge<VolumeUsage>; 2] = [
    Gauge { name: "size_bytes", help: "Size of the volume", read: |volume| Some(volume.size) },
    Gauge {
        name: "allocated_bytes",
        help: "Disk space that the volume uses",
        read: |volume| Some(volume.allocated),
    },
];

/// Appends the metrics of the given pools and their volumes to `text`, in Prometheus text format.
pub(crate) fn write(text: &mut String, mut pools: BTreeMap<String, PoolStatus>) {
    pools.retain(|_, status| status.health.state != PoolState::Absent);
    write_header(text, "pool_state", "1 for the current state of the pool");
    for (pool, status) in &pools {
        for (state, name) in PoolState::METRIC_LABELS {
            let value = u8::from(state == status.health.state);
            _ = writeln!(text, "csi_loop_pool_state{{pool=\"{pool}\",state=\"{name}\"}} {value}");
        }
    }
    for Gauge { name, help, read } in POOL_GAUGES {
        write_header(text, &format!("pool_{name}"), help);
        for (pool, status) in &pools {
            if let Some(value) = read(status) {
                _ = writeln!(text, "csi_loop_pool_{name}{{pool=\"{pool}\"}} {value}");
            }
        }
    }
    for Gauge { name, help, read } in VOLUME_GAUGES {
        write_header(text, &format!("volume_{name}"), help);
        for (pool, status) in &pools {
            let Some(usage) = &status.usage else { continue };
            for volume in &usage.volumes {
                _ = write!(text, "csi_loop_volume_{name}{{pool=\"{pool}\"");
                write_volume_labels(text, volume);
                _ = writeln!(text, "}} {}", read(volume).unwrap_or_default());
            }
        }
    }
}

/// Appends the `HELP` and `TYPE` lines of a gauge.
fn write_header(text: &mut String, name: &str, help: &str) {
    _ = writeln!(text, "# HELP csi_loop_{name} {help}.\n# TYPE csi_loop_{name} gauge");
}

/// Appends the labels that name a volume's PV, and its PVC if the PVC is known.
fn write_volume_labels(text: &mut String, volume: &VolumeUsage) {
    write_label(text, "persistentvolume", &volume.name);
    if let Some((namespace, pvc)) = volume.pvc.as_ref().and_then(|pvc| pvc.split_once('/')) {
        write_label(text, "claim_namespace", namespace);
        write_label(text, "persistentvolumeclaim", pvc);
    }
}

/// Appends a comma and a Prometheus label, and escapes the label's value.
fn write_label(text: &mut String, name: &str, value: &str) {
    let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    _ = write!(text, ",{name}=\"{value}\"");
}
