//! A driver with one fault of your choice, for the tests of `verify --volumes`.
//!
//! | file in `--dir` | what it is |
//! |---|---|
//! | `ID/data` | a volume or snapshot: a directory, or the image of a raw block volume |
//! | `ID/done` | it is complete |

mod controller;
mod node;

use std::path::PathBuf;
use std::process::Command;

use clap::{Parser, ValueEnum};
use csi_identity::{ControllerCapability, NodeCapability, Plugin, VolumeExpansion};
use csi_node::run;
use tonic::Status;

#[derive(Parser)]
struct Args {
    #[command(flatten)]
    plugin: csi_identity::Options,
    #[arg(long)]
    dir: PathBuf,
    #[arg(long, default_value = "none")]
    fault: Fault,
}

#[derive(Clone, Copy, PartialEq, ValueEnum)]
enum Fault {
    None,
    UnstageLosesData,
    OneDirectoryForAll,
    LeavesTarget,
    IgnoresReadonly,
    IgnoresOptions,
    ReaderMakesAllReadOnly,
    AcceptsSecondPod,
    DoesNotGrow,
    LeavesInlineMount,
    ListsNoVolume,
    ListsNoSnapshot,
    HasNoCapacity,
    StatsOfTheDisk,
    HealthFails,
    LogsSecrets,
    NoContentSource,
    LosesOwners,
    LosesTimes,
    CopyKeepsSize,
    DeletesSnapshotsToo,
    MountsAgain,
    DeleteFailsTheSecondTime,
    CopiesAgain,
    SnapshotsAgain,
    NoLockToCreate,
    NoLockToMount,
    OkWhileCopying,
    DoneBeforeCopy,
    TrustsItsNotes,
    DataInHome,
    StagedOnceForEver,
    /// For the list of what is left.
    CannotDelete,
}

#[derive(Clone)]
struct Driver {
    dir: PathBuf,
    fault: Fault,
}

#[tokio::main(worker_threads = 8)]
async fn main() -> anyhow::Result<()> {
    let Args { plugin: options, dir, fault } = Args::parse();
    let dir = if fault == Fault::DataInHome { std::env::var("HOME")?.into() } else { dir };
    let (driver, plugin) = (Driver { dir, fault }, Plugin::new("faulty.example.org", "1.0.0")?);
    let plugin = plugin.volume_expansion(VolumeExpansion::Online);
    // Only these have locks.
    let plugin = match fault {
        Fault::NoLockToCreate | Fault::OkWhileCopying => plugin.controller(driver.clone()),
        _ => plugin.controller_with(CONTROLLER, driver.clone()),
    };
    let plugin = match fault {
        Fault::NoLockToMount => plugin.node(driver),
        _ => plugin.node_with(NODE, driver),
    };
    Ok(plugin.run(options).await?)
}

const CONTROLLER: [ControllerCapability; 7] = {
    use ControllerCapability::*;
    [
        CreateDeleteVolume,
        CreateDeleteSnapshot,
        CloneVolume,
        ListVolumes,
        ListSnapshots,
        GetCapacity,
        SingleNodeMultiWriter,
    ]
};

const NODE: [NodeCapability; 5] = {
    use NodeCapability::*;
    [StageUnstageVolume, GetVolumeStats, ExpandVolume, SingleNodeMultiWriter, GetVolumeHealth]
};

impl Driver {
    fn has(&self, fault: Fault) -> bool {
        self.fault == fault
    }

    fn data(&self, id: &str) -> PathBuf {
        self.dir.join(id).join("data")
    }

    /// Runs a script in the driver's directory, with arguments from `$1` on.
    fn sh(&self, script: &str, arguments: &[&str]) -> Result<String, Status> {
        run(Command::new("sh").args(["-ec", script, "sh"]).args(arguments).current_dir(&self.dir))
    }
}
