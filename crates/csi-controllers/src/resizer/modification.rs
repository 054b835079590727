//! Changes the attributes of a volume when its PVC names another VolumeAttributesClass.
//!
//! The PVC's `status.modifyVolumeStatus` stores the progress. It is `Pending` while the class
//! cannot be used, `InProgress` from just before the call to ControllerModifyVolume, and
//! `Infeasible` after INVALID_ARGUMENT. After a successful call, the PV and then the PVC get the
//! new class. A call with an unknown outcome is finished before another class is applied.

mod pvc_status;

use std::sync::Arc;

use csi_identity::printable_line;
use csi_proto::csi::v1::ControllerModifyVolumeRequest;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{Resource, ResourceExt};
use serde_json::json;
use tonic::{Code, Status};

use self::pvc_status::{ModificationProgress, ModificationStep, modification_patch, next_step};
use super::bound_pvcs::{patch_pv, patch_pvc_status, read_managed_pv, save_call_result};
use super::joint_start::{CallPreparation, JointStarts};
use crate::api::error::ReconcileError;
use crate::api::object_id::{ObjectId, ObjectKey};
use crate::api::well_known_names::MODIFY_SECRET_ANNOTATIONS;
use crate::runtime::context::ControllerContext;
use crate::runtime::managed_pvcs::{ManagedPvcs, PvcWork};
use crate::runtime::queue::{Reconciler, RetryState, WorkQueue};
use crate::runtime::shared_watches::SharedWatches;
use crate::volumes::parameters::extra_metadata_parameters;
use crate::volumes::{attributes_class, csi_conversion, secrets};

/// Starts the reconciler that applies VolumeAttributesClasses to volumes. A watch of PVCs fills its
/// work queue.
pub(super) fn start(context: &ControllerContext, watches: &mut SharedWatches, starts: JointStarts) {
    let reconciler = ModificationReconciler { context: context.clone(), starts };
    let queue = WorkQueue::start(context, watches, Arc::new(reconciler));
    ManagedPvcs::watch(context, watches, &queue, |pvc| {
        (next_step(pvc) != ModificationStep::Nothing).then_some(PvcWork::Always)
    });
}

/// The reconciler that applies each PVC's VolumeAttributesClass to its volume.
struct ModificationReconciler {
    context: ControllerContext,
    starts: JointStarts,
}

impl Reconciler for ModificationReconciler {
    const QUEUE_NAME: &str = "modification";

    async fn reconcile(
        &self,
        id: &ObjectId,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, events, config, driver_watch, .. } = &self.context;
        let preparation = self.starts.prepare(id);
        let pvc = id.read_object(client).await?;
        let step = next_step(&pvc);
        if step == ModificationStep::Nothing {
            return Ok(());
        }
        let Some(pv) = read_managed_pv(&self.context, &pvc).await? else { return Ok(()) };
        if !config.features.attributes_classes {
            return Err("the feature gate VolumeAttributesClass of the resizer is off".into());
        }
        if let ModificationStep::Change(class_name) = step {
            if pv.spec.as_ref().is_some_and(|spec| spec.csi.is_none()) {
                return Err("an in-tree volume cannot have a VolumeAttributesClass".into());
            }
            attempts.begin_step("modify", &(&id.uid, class_name))?;
            driver_watch.check_ready()?;
            return self.modify_volume(&pvc, &pv, class_name, preparation, attempts).await;
        }
        let patch = modification_patch(&pvc, "", ModificationProgress::Cancelled);
        patch_pvc_status(client, &pvc, patch).await?;
        let message = "The volume keeps its attributes";
        events.emit_normal(pvc.object_ref(&()), "VolumeModifyCancelled", message);
        Ok(())
    }

    async fn report_failure(&self, id: &ObjectId, _: &'static str, error: &ReconcileError) {
        let pvc_ref = id.object_reference::<PersistentVolumeClaim>(&());
        self.context.events.emit_warning(pvc_ref, "VolumeModifyFailed", error);
    }
}

impl ModificationReconciler {
    /// Calls ControllerModifyVolume with the parameters of a VolumeAttributesClass, and records the
    /// result in the PV and the PVC.
    async fn modify_volume(
        &self,
        pvc: &PersistentVolumeClaim,
        pv: &PersistentVolume,
        class_name: &str,
        preparation: CallPreparation,
        attempts: &mut RetryState,
    ) -> Result<(), ReconcileError> {
        let ControllerContext { client, driver_client, events, config, .. } = &self.context;
        let pvc_ref = pvc.object_ref(&());
        let pv_name = pv.name_any();
        let request = self.build_modify_request(pvc, pv, class_name).await?;
        let has_secret = !request.secrets.is_empty();

        let begun_patch =
            |pvc: &_| modification_patch(pvc, class_name, ModificationProgress::Begun);
        let pvc = &preparation.record_start(client, pvc, begun_patch).await?;
        let message = format!("Changing volume {pv_name} to VolumeAttributesClass {class_name}");
        events.emit_normal(pvc_ref.clone(), "VolumeModify", &message);
        preparation.wait_for_other_call().await;
        self.context.driver_watch.check_ready()?;
        let result =
            driver_client.call(driver_client.controller().controller_modify_volume(request)).await;
        if let Err(error @ ReconcileError::Driver(code, error_message)) = &result
            && !self.context.driver_watch.is_caused_by_restart(error)
        {
            let status = Status::new(*code, printable_line(error_message));
            self.save_progress(pvc, class_name, ModificationProgress::Failed(&status)).await?;
            // Retries are rare until the user names another class. If there is a Secret, the normal
            // backoff applies, because some drivers return this code for a wrong key in the Secret.
            if *code == Code::InvalidArgument && !has_secret {
                attempts.delay_next_attempt(config.max_backoff);
            }
        }
        result?;

        // The PV is updated first. In the other order, a crash between the two writes would leave
        // the old class in the PV forever.
        patch_pv(client, pv, json!({"spec": {"volumeAttributesClassName": class_name}})).await?;
        self.save_progress(pvc, class_name, ModificationProgress::Finished).await?;
        tracing::info!(volume = pv_name, class = class_name, "volume changed");
        let message = format!("Volume {pv_name} has VolumeAttributesClass {class_name} now");
        events.emit_normal(pvc_ref, "VolumeModifySuccessful", &message);
        Ok(())
    }

    /// Builds a ControllerModifyVolume request with the parameters of a VolumeAttributesClass and
    /// the Secret that the PV names.
    ///
    /// If the VolumeAttributesClass cannot be used, for example because it does not exist, this
    /// function sets the PVC's `modifyVolumeStatus` to `Pending` and fails.
    async fn build_modify_request(
        &self,
        pvc: &PersistentVolumeClaim,
        pv: &PersistentVolume,
        class_name: &str,
    ) -> Result<ControllerModifyVolumeRequest, ReconcileError> {
        let ControllerContext { client, driver, config, .. } = &self.context;
        let class_parameters =
            attributes_class::read_attributes_class_parameters(client, driver, class_name).await;
        if let Err(
            ReconcileError::Failed(_)
            | ReconcileError::Unsupported(_)
            | ReconcileError::MissingApi(_),
        ) = class_parameters
        {
            let patch = modification_patch(pvc, class_name, ModificationProgress::Pending);
            patch_pvc_status(client, pvc, patch).await?;
        }
        let mut parameters = class_parameters?;
        if config.cluster.extra_modify_metadata {
            let pvc_key = ObjectKey::from_object(pvc);
            parameters.extend(extra_metadata_parameters(&pvc_key, &pv.name_any()));
        }
        let csi = csi_conversion::csi_source(pv)?.into_owned();
        // Older PVs lack the annotations, and their drivers expect the Secret for expansion.
        let secret_ref = secrets::secret_ref_from_annotations(pv, MODIFY_SECRET_ANNOTATIONS)
            .or(csi.controller_expand_secret_ref);
        let secrets = secrets::read_secret(client, secret_ref.as_ref()).await?;
        Ok(ControllerModifyVolumeRequest {
            volume_id: csi.volume_handle,
            secrets,
            mutable_parameters: parameters.into_iter().collect(),
        })
    }

    /// Writes the progress of a VolumeAttributesClass change into the PVC's status. If the PVC has
    /// changed in the meantime, reads the PVC again and repeats the write.
    async fn save_progress(
        &self,
        pvc: &PersistentVolumeClaim,
        class_name: &str,
        progress: ModificationProgress<'_>,
    ) -> Result<(), ReconcileError> {
        let build_patch =
            |pvc: &PersistentVolumeClaim| modification_patch(pvc, class_name, progress);
        save_call_result(&self.context.client, pvc, build_patch).await
    }
}
