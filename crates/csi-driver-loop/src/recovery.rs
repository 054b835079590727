//! Implements the commands that repair the cluster's objects after a disk, a node or the whole
//! cluster was lost.
//!
//! The commands run on the operator's machine, with the operator's credentials. Each command reads
//! the state of the cluster, computes a plan in a pure function, and applies the plan after the
//! operator has agreed. No command changes or deletes an image.
//!
//! The binary from the driver's container image needs Linux, glibc 2.36 or later, and the node's
//! CPU architecture.
//!
//! | file | what it does |
//! |---|---|
//! | `cluster_state.rs` | holds the API objects and the images of all nodes |
//! | `collect.rs` | reads that state from the cluster |
//! | `object.rs` | wraps the JSON of an API object |
//! | `kubectl.rs` | sends requests to the cluster |
//! | `plan.rs` | defines the steps of a plan |
//! | `delete_lost_volumes.rs`, `move_volumes.rs`, `recover_volumes.rs` | computes each plan |

mod cluster_state;
mod collect;
mod copy_refusals;
mod delete_lost_volumes;
mod kubectl;
mod move_volumes;
mod object;
mod plan;
mod recover_volumes;
#[cfg(test)]
mod test_cluster;

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, bail, ensure};
use clap::{Args, Subcommand};
use serde_json::json;

use self::cluster_state::ClusterState;
use self::collect::collect_cluster_state;
use self::kubectl::Kubectl;
use self::plan::Plan;
use self::recover_volumes::Assignment;
use crate::prompt::Consent;

const AFTER_HELP: &str = "Run this command where kubectl has an administrator's credentials, not in \
    the driver's pod. It prints its plan, and asks before it changes anything. After an interruption, \
    run it again.\n\nExits with 1 if the command fails, refuses to run, or skips something.";

#[derive(Subcommand)]
#[expect(clippy::enum_variant_names, reason = "they are the names of the commands")]
pub(crate) enum RecoveryCommand {
    /// Recreate the missing PVs and VolumeSnapshots from the nodes' image files, after the cluster was rebuilt
    ///
    /// Each image records the PVC or VolumeSnapshot that it was created for. The command creates a PV
    /// that is reserved for that PVC, or recreates the VolumeSnapshot. It creates no PVCs, so apply your
    /// manifests afterwards. A PVC that already exists and is pending is bound at once.
    ///
    /// If you later bound the volume to another PVC, the image still records its first PVC. Use
    /// --assign for such an image.
    ///
    /// A PV gets the StorageClass of its PVC, or else the best match for the image's pool, filesystem
    /// and `thin` setting. All recovered PVs and snapshots have the policy Retain.
    #[command(after_help = AFTER_HELP)]
    RecoverVolumes {
        /// Recover an image, such as pvc-85f0..., under this PVC or VolumeSnapshot name; repeatable
        #[arg(long, value_name = "IMAGE=NAMESPACE/NAME")]
        assign: Vec<Assignment>,
        /// Do not recover this image; repeatable
        #[arg(long, value_name = "IMAGE")]
        except: Vec<String>,
        #[command(flatten)]
        options: RecoveryOptions,
    },
    /// Update PVs and snapshots after their disk has moved to another node
    ///
    /// The node of a PV is immutable, so the command deletes and recreates each PV. Meanwhile, a
    /// ConfigMap in the driver's namespace holds the PV. If the old node still runs, it stops waiting
    /// for the disk.
    ///
    /// The command skips a PV or snapshot whose image is on no node, is truncated, or exists in two
    /// places. It skips a whole copied pool in which an image is missing, is truncated, or has
    /// another size or time. A PV whose PVC was deleted gets the policy Retain.
    #[command(after_help = AFTER_HELP)]
    MoveVolumes {
        /// Move the volumes that were on this node
        #[arg(long, value_name = "NODE")]
        from: String,
        #[command(flatten)]
        options: RecoveryOptions,
    },
    /// Delete a node's PVCs, PVs and snapshots if their images no longer exist on any node
    ///
    /// The command also deletes the pods that use these PVCs. It searches all pools of all installations
    /// of the driver, and keeps an object if its image exists, even if the image is damaged. It also
    /// keeps a newer PVC or VolumeSnapshot with the same name.
    ///
    /// If an image may be on a missing disk, the command keeps its objects unless you pass that disk
    /// to --disk.
    ///
    /// The command cannot see a disk that no pool has ever had. If you reinstalled a node, mount its
    /// disks first.
    #[command(after_help = AFTER_HELP)]
    DeleteLostVolumes {
        /// Delete the lost volumes of this node, which was removed or has lost a disk
        #[arg(long, value_name = "NODE")]
        node: String,
        /// Treat this missing disk of a running node as lost; repeatable
        #[arg(long, value_name = "DISK_ID")]
        disk: Vec<String>,
        #[command(flatten)]
        options: RecoveryOptions,
    },
}

#[derive(Args)]
pub(crate) struct RecoveryOptions {
    #[command(flatten)]
    consent: Consent,
    /// Save a backup of the changed and deleted objects in this directory
    #[arg(long, value_name = "DIR", default_value = ".")]
    backup_dir: PathBuf,
    /// Select the driver with this name, which is the chart value driverName
    #[arg(long, default_value = "loop.csi.internal")]
    name: String,
    /// Pass this kubeconfig to kubectl
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Use this context of the kubeconfig [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
}

impl RecoveryCommand {
    /// Computes and prints the changes that this command would make to the cluster, and makes these
    /// changes if the operator agrees.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let (Self::RecoverVolumes { options, .. }
        | Self::MoveVolumes { options, .. }
        | Self::DeleteLostVolumes { options, .. }) = self;
        let kubectl = Kubectl::new(options.kubeconfig.as_deref(), options.context.as_deref());
        let make_plan = || self.plan(&collect_cluster_state(&kubectl, &options.name)?);
        let mut plan = make_plan()?;
        let context = kubectl.context().map(|name| format!(" in context {name}"));
        print_line(&format!("Plan for {}{}:\n{plan}", options.name, context.unwrap_or_default()))?;
        if !plan.changes.is_empty() {
            if !options.consent.yes {
                options.consent.ask()?;
                // A disk may have come back while the prompt was waiting.
                let confirmed_text = plan.to_string();
                plan = make_plan()?;
                ensure!(
                    plan.to_string() == confirmed_text,
                    "the cluster has changed since the plan was printed; run the command again"
                );
            }
            save_backup(&plan, &options.backup_dir)?;
            apply_plan(&plan, &kubectl)?;
        }
        ensure!(plan.skipped.is_empty(), "incomplete: see the lines that start with \"skip\"");
        Ok(())
    }

    fn plan(&self, cluster: &ClusterState) -> anyhow::Result<Plan> {
        match self {
            Self::RecoverVolumes { assign, except, .. } => {
                recover_volumes::plan(cluster, assign, except)
            }
            Self::MoveVolumes { from, .. } => move_volumes::plan(cluster, from),
            Self::DeleteLostVolumes { node, disk, .. } => {
                delete_lost_volumes::plan(cluster, node, disk)
            }
        }
    }
}

/// Writes the objects that a plan changes or deletes to a new backup file in `dir`.
///
/// Only the owner can read the file, because pods can contain passwords.
fn save_backup(plan: &Plan, dir: &Path) -> anyhow::Result<()> {
    let objects = plan.changes.iter().flat_map(|change| &change.backup);
    let items = Vec::from_iter(objects.map(|object| &object.json));
    if items.is_empty() {
        return Ok(());
    }
    let seconds = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
    let path = dir.join(format!("csi-driver-loop-backup-{seconds}-{}.json", process::id()));
    let write = || {
        let mut file = File::options().write(true).create_new(true).mode(0o600).open(&path)?;
        let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
        file.write_all(format!("{list:#}\n").as_bytes())?;
        file.sync_all()?;
        File::open(dir)?.sync_all()
    };
    write().with_context(|| format!("cannot write the backup {}", path.display()))?;
    print_line(&format!("Saved the old objects in {}", path.display()))
}

/// Sends each planned change of a recovery command to the cluster, and prints the result of each
/// change.
///
/// The function continues after a failure, so that one namespace with a quota does not block the
/// PVCs of all other namespaces.
fn apply_plan(plan: &Plan, kubectl: &Kubectl) -> anyhow::Result<()> {
    let mut failures = 0;
    for change in &plan.changes {
        if failures > 0 && change.needs_earlier_changes() {
            print_line(&format!("postponed: {}", change.summary))?;
            continue;
        }
        match change.steps.iter().try_for_each(|step| kubectl.apply(step)) {
            Ok(()) => print_line(&format!("done: {}", change.summary))?,
            Err(error) => {
                failures += 1;
                print_line(&format!("failed: {}: {error:#}", change.summary))?;
            }
        }
    }
    if failures > 0 {
        bail!("{failures} of {} changes failed; run the command again", plan.changes.len());
    }
    Ok(())
}

/// Prints a line to standard output. Unlike `println!`, this does not panic if the pipe is closed.
fn print_line(text: &str) -> anyhow::Result<()> {
    Ok(writeln!(io::stdout(), "{text}")?)
}
