//! Writes the Prometheus metrics of pools and volumes. The values come from memory, never from a
//! disk.
//!
//! This module writes the text directly, because a registry would keep a second copy of each
//! volume's labels. Writing to a `String` cannot fail, so the code ignores the results of `write!`.
//!
//! A node exports no series for a pool that the node does not have.

use std::fmt::Write;

use crate::open_pool::usage::VolumeUsage;
use crate::pool::{PoolState, PoolStatus};

type Gauge<T> = (&'static str, &'static str, fn(&T) -> Option<u64>);

const OF_POOLS: [Gauge<PoolStatus>; 9] = [
    ("up", "Whether pods can write to the pool's volumes", |pool| {
        Some(pool.health.state.is_up().into())
    }),
    ("size_bytes", "Size of the pool's disk", |pool| Some(pool.free_space?.size)),
    ("free_bytes", "Free space on the pool's disk", |pool| Some(pool.free_space?.free)),
    ("available_bytes", "Free space for new volumes", |pool| Some(pool.free_space?.capacity())),
    ("keep_free_bytes", "Space that stays free for the kubelet", |pool| {
        Some(pool.free_space?.kept)
    }),
    ("allocated_bytes", "Disk space that the pool's volumes and snapshots use", |pool| {
        Some(pool.usage.as_ref()?.allocated)
    }),
    ("promised_bytes", "Disk space that the pool would use if all its volumes were full", |pool| {
        Some(pool.usage.as_ref()?.promised)
    }),
    ("volumes", "Number of volumes in the pool", |pool| {
        Some(pool.usage.as_ref()?.volumes.len() as u64)
    }),
    ("snapshots", "Number of snapshots in the pool", |pool| {
        Some(pool.usage.as_ref()?.snapshots as u64)
    }),
];

const OF_VOLUMES: [Gauge<VolumeUsage>; 2] = [
    ("size_bytes", "Size of the volume", |volume| Some(volume.size)),
    ("allocated_bytes", "Disk space that the volume uses", |volume| Some(volume.allocated)),
];

/// Writing to a string cannot fail.
pub(crate) fn write(text: &mut String, mut pools: Vec<(String, PoolStatus)>) {
    pools.retain(|(_, status)| status.health.state != PoolState::Absent);
    describe(text, "pool_state", "1 for the current state of the pool");
    for (pool, status) in &pools {
        for (state, name) in PoolState::NAMES {
            let value = u8::from(state == status.health.state);
            _ = writeln!(text, "csi_loop_pool_state{{pool=\"{pool}\",state=\"{name}\"}} {value}");
        }
    }
    for (name, help, read) in OF_POOLS {
        describe(text, &format!("pool_{name}"), help);
        for (pool, value) in pools.iter().filter_map(|(pool, status)| Some((pool, read(status)?))) {
            _ = writeln!(text, "csi_loop_pool_{name}{{pool=\"{pool}\"}} {value}");
        }
    }
    for (name, help, read) in OF_VOLUMES {
        describe(text, &format!("volume_{name}"), help);
        for (pool, status) in &pools {
            for volume in status.usage.iter().flat_map(|usage| &usage.volumes) {
                _ = write!(text, "csi_loop_volume_{name}{{pool=\"{pool}\"");
                add_label(text, "persistentvolume", &volume.name);
                if let Some((namespace, claim)) =
                    volume.claim.as_ref().and_then(|name| name.split_once('/'))
                {
                    add_label(text, "claim_namespace", namespace);
                    add_label(text, "persistentvolumeclaim", claim);
                }
                _ = writeln!(text, "}} {}", read(volume).unwrap_or_default());
            }
        }
    }
}

fn describe(text: &mut String, name: &str, help: &str) {
    _ = writeln!(text, "# HELP csi_loop_{name} {help}.\n# TYPE csi_loop_{name} gauge");
}

fn add_label(text: &mut String, name: &str, value: &str) {
    let value = value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
    _ = write!(text, ",{name}=\"{value}\"");
}
