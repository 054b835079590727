//! A driver with one fault of your choice, for the tests of `verify --volumes`.
//!
//! | file in `--dir` | what it is |
//! |---|---|
//! | `ID/data` | a volume or snapshot: a directory, or the image of a raw block volume |
//! | `ID/done` | marks the data as complete; for a snapshot, holds the ID of the source volume |
//! | `ID/node` | the node that the volume is attached to |

mod controller;
mod node;

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use clap::{Parser, ValueEnum};
use csi_identity::{ControllerCapability, NodeCapability, Plugin, VolumeExpansion};
use csi_node::run;
use tokio::task::block_in_place;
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
    LogsLogin,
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
    DoesNotDelete,
    DoesNotDetach,
    DetachesFromAnyNode,
    DoesNotDeleteSnapshots,
    SharesAPathToStage,
    /// Its FUSE servers exit with the driver.
    FuseInContainer,
    /// After a crash, it starts a copy again, and forgets the first one.
    LeaksCopies,
    /// Like `NoLockToMount`, and NodeUnpublishVolume removes the target with all its files.
    UnpublishDeletesFiles,
    /// For the list of what is left.
    CannotDelete,
    /// Its IDs say nothing about whose volumes they are, and each CreateVolume leaks one.
    LeaksAnonymousVolumes,
    NeedsRealPvc,
    NeedsSnapshotSecret,
    HasNoQuotaLeft,
    HasQuotaForOne,
    /// Like `UnpublishDeletesFiles`, with the whole volume.
    UnpublishDeletesVolume,
    /// The first DeleteVolume only takes the volume out of the lists.
    DeletesOnSecondCall,
    /// Like `DetachesFromAnyNode`, but it returns NOT_FOUND except for node-1 and node-2.
    KnowsItsNodes,
    /// No bug: another process has its loop devices open for a moment, as udev does.
    DetachesLate,
    /// No bug: its IDs are small numbers, as for LUNs.
    ShortIds,
    /// CreateVolume returns a minute after it has created the volume.
    Hangs,
    // Each of the following pretends to have a capability.
    AttachDoesNothing,
    StageDoesNothing,
    BlockIsADirectory,
    OptionsFail,
    OneWriter,
    InlineIsEmpty,
    ListsNoNode,
    ListsEveryNode,
    GrowsInController,
    FindsAnyVolume,
    FindsAnySnapshot,
    ConstantCapacity,
    ConstantStats,
    CopiesAreEmpty,
    ExpandsOnlyOffline,
}

#[derive(Clone)]
struct Driver {
    dir: PathBuf,
    fault: Fault,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let Args { plugin: options, dir, fault } = Args::parse();
    let dir = if fault == Fault::DataInHome { std::env::var("HOME")?.into() } else { dir };
    let driver = Driver { dir, fault };
    let plugin = Plugin::new("faulty.example.org", "1.0.0")?;
    let plugin = plugin.volume_expansion(VolumeExpansion::Online);
    // `controller_with` and `node_with` lock each volume. The faults that need a race use
    // `controller` and `node` instead, which have no locks.
    let plugin = match fault {
        Fault::NoLockToCreate | Fault::OkWhileCopying => plugin.controller(driver.clone()),
        _ => plugin.controller_with(CONTROLLER, driver.clone()),
    };
    let plugin = match fault {
        Fault::NoLockToMount | Fault::UnpublishDeletesFiles | Fault::UnpublishDeletesVolume => {
            plugin.node(driver)
        }
        _ => plugin.node_with(NODE, driver),
    };
    Ok(plugin.run(options).await?)
}

/// A shell expression that gives the loop device of the volume whose ID is `$1`.
const DEVICE: &str = "$(losetup --noheadings --output=NAME --associated $1/data)";

const CONTROLLER: [ControllerCapability; 13] = {
    use ControllerCapability::*;
    [
        CreateDeleteVolume,
        CreateDeleteSnapshot,
        CloneVolume,
        ListVolumes,
        ListSnapshots,
        GetCapacity,
        PublishUnpublishVolume,
        ListVolumesPublishedNodes,
        GetVolume,
        GetSnapshot,
        ExpandVolume,
        ModifyVolume,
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

    fn attached_node(&self, id: &str) -> Option<String> {
        std::fs::read_to_string(self.dir.join(id).join("node")).ok()
    }

    /// Returns the disk space in bytes that a path in the driver's directory uses.
    fn used_bytes(&self, path: &str) -> Result<i64, Status> {
        let output = self.sh("du --summarize --block-size=1 $1 | cut -f1", &[path])?;
        output.trim().parse().map_err(|_| Status::internal(format!("du printed {output:?}")))
    }

    /// Runs a shell script in the driver's directory, and returns its output. The script gets the
    /// arguments as `$1`, `$2` and so on.
    fn sh(&self, script: &str, arguments: &[&str]) -> Result<String, Status> {
        let mut command = Command::new("sh");
        command.args(["-ec", script, "sh"]).args(arguments).current_dir(&self.dir);
        block_in_place(|| run(&mut command))
            .inspect_err(|error| eprintln!("a script has failed: {}", error.message()))
    }
}

/// Delays the current call, while the driver accepts other calls.
///
/// A plain sleep can block the only thread that polls the socket. Concurrent calls would then run
/// one after the other, and hide the race that a test looks for.
fn sleep(duration: Duration) {
    block_in_place(|| std::thread::sleep(duration));
}
