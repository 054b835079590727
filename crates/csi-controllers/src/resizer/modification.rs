//! Changes the attributes of a volume when its PVC names another VolumeAttributesClass.
//!
//! The PVC's `status.modifyVolumeStatus` stores the progress. It is `Pending` while the class
//! cannot be used, `InProgress` from just before the call to ControllerModifyVolume, and
//! `Infeasible` after INVALID_ARGUMENT. After a successful call, the PV and then the PVC get the
//! new class. A call with an unknown outcome is finished before another class is applied.

mod pvc_status;

use std::sync::Arc;

use csi_proto::csi::v1::ControllerModifyVolumeRequest;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{Resource, ResourceExt};
use serde_json::json;
use tonic::{Code, Status};

use self::pvc_status::{ModificationProgress, ModificationStep, modification_patch, next_step};
use super::bound_pvcs::{self, patch_pv, patch_pvc_status, read_managed_pv, save_call_result};
use crate::api::error::ReconcileError;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::well_known_names::MODIFY_SECRET_ANNOTATIONS;
use crate::runtime::context::ControllerContext;
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::parameters::extra_metadata_parameters;
use crate::volumes::{attributes_class, csi_conversion, secrets};

/// Starts the reconciler that modifies volumes, and feeds its queue from the watch of PVCs.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches) {
    let queue = WorkQueue::start(
        context,
        watches,
        Arc::new(ModificationReconciler { context: context.clone() }),
    );
    bound_pvcs::watch_pvcs(context, watches, &queue, |claim| {
        next_step(claim) != ModificationStep::Nothing
    });
}

/// The reconciler that applies each PVC's VolumeAttributesClass to its volume.
struct ModificationReconciler {
    context: ControllerContext,
}

impl Reconciler for ModificationReconciler {
    const QUEUE_NAME: &str = "modification";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, events, config, driver_watch, .. } = &self.context;
        let claim = id.read_object(client).await?;
        let step = next_step(&claim);
        if step == ModificationStep::Nothing {
            return Ok(());
        }
        let Some(volume) = read_managed_pv(&self.context, &claim).await? else { return Ok(()) };
        if !config.features.attributes_classes {
            return Err("the feature gate VolumeAttributesClass of the resizer is off".into());
        }
        if let ModificationStep::Change(class) = step {
            if volume.spec.as_ref().is_some_and(|spec| spec.csi.is_none()) {
                return Err("an in-tree volume cannot have a VolumeAttributesClass".into());
            }
            attempts.begin_step("modify", &(&id.uid, class))?;
            driver_watch.check_ready()?;
            return self.modify_volume(&claim, &volume, class, attempts).await;
        }
        patch_pvc_status(
            client,
            &claim,
            modification_patch(&claim, "", ModificationProgress::Cancelled),
        )
        .await?;
        events.emit_normal(
            claim.object_ref(&()),
            "VolumeModifyCancelled",
            "The volume keeps its attributes",
        );
        Ok(())
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let about = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(about, "VolumeModifyFailed", error);
    }
}

impl ModificationReconciler {
    /// Calls ControllerModifyVolume with the parameters of a VolumeAttributesClass, and records the
    /// result in the PV and the PVC.
    async fn modify_volume(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        class: &str,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver, driver_client, events, config, .. } = &self.context;
        let (about, name) = (claim.object_ref(&()), volume.name_any());
        let parameters =
            attributes_class::read_attributes_class_parameters(client, driver, class).await;
        if let Err(ReconcileError::Failed(_) | ReconcileError::MissingApi(_)) = parameters {
            patch_pvc_status(
                client,
                claim,
                modification_patch(claim, class, ModificationProgress::Pending),
            )
            .await?;
        }
        let names = extra_metadata_parameters(&ObjectKey::from_object(claim), &name);
        let names = names.into_iter().filter(|_| config.extra_modify_metadata);
        let mutable_parameters = parameters?.into_iter().chain(names).collect();
        let csi = csi_conversion::csi_source(volume)?.into_owned();
        // Older PVs lack the annotations, and their drivers expect the secret for expansion.
        let secret = secrets::secret_ref_from_annotations(volume, MODIFY_SECRET_ANNOTATIONS)
            .or(csi.controller_expand_secret_ref);
        let secrets = secrets::read_secret(client, secret.as_ref()).await?;
        let has_secret = !secrets.is_empty();
        let volume_id = csi.volume_handle;
        let request = ControllerModifyVolumeRequest { volume_id, secrets, mutable_parameters };

        let claim = &patch_pvc_status(
            client,
            claim,
            modification_patch(claim, class, ModificationProgress::Begun),
        )
        .await?;
        let note = format!("Changing volume {name} to VolumeAttributesClass {class}");
        events.emit_normal(about.clone(), "VolumeModify", &note);
        let answer =
            driver_client.call(driver_client.controller().controller_modify_volume(request)).await;
        if let Err(ReconcileError::Driver(code, message)) = &answer {
            let status = Status::new(*code, message);
            save_call_result(client, claim, |claim| {
                modification_patch(claim, class, ModificationProgress::Failed(&status))
            })
            .await?;
            // Some drivers return this code for a wrong key, which may be corrected soon.
            if *code == Code::InvalidArgument && !has_secret {
                // Until the user names another class
                attempts.delay_next_attempt(config.max_backoff);
            }
        }
        answer?;
        // In the other order, a crash in between would leave the PersistentVolume as it was.
        patch_pv(client, volume, json!({"spec": {"volumeAttributesClassName": class}})).await?;
        save_call_result(client, claim, |claim| {
            modification_patch(claim, class, ModificationProgress::Finished)
        })
        .await?;
        tracing::info!(volume = name, class, "volume changed");
        let note = format!("Volume {name} has VolumeAttributesClass {class} now");
        events.emit_normal(about, "VolumeModifySuccessful", &note);
        Ok(())
    }
}
