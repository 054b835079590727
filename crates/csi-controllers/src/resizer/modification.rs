//! Gives volumes other attributes when their claims name another VolumeAttributesClass: the second job
//! of external-resizer.

mod claim;

use std::sync::Arc;
use std::time::Duration;

use csi_identity::ControllerCapability;
use csi_proto::csi::v1::ControllerModifyVolumeRequest;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{Patch, PatchParams};
use kube::runtime::watcher::Event;
use kube::{Api, Resource, ResourceExt};
use serde_json::json;
use tonic::Code;

use self::claim::{Progress, Step, next_step, patch};
use crate::api::error::Error;
use crate::api::events::Kind;
use crate::api::key::Key;
use crate::api::names::MODIFY_SECRET;
use crate::resizer::bound::{find_volume, may_be_ours};
use crate::runtime::context::Context;
use crate::runtime::plugin::describe;
use crate::runtime::queue::{Attempts, Queue, Worker};
use crate::runtime::watch::Watches;
use crate::volumes::attributes::parameters;
use crate::volumes::parameters::names_for_driver;
use crate::volumes::secrets;

/// Until the user names another class.
const PAUSE_AFTER_INFEASIBLE: Duration = Duration::from_secs(5 * 60);

/// Changes volumes as long as the controllers run, if the driver can do that.
pub(crate) fn start(context: &Context, watches: &mut Watches) {
    if !context.driver.can(ControllerCapability::ModifyVolume) {
        return;
    }
    let worker = Modification { context: context.clone() };
    let queue = Queue::new("modification", &context.stats, worker);
    let driver = Arc::clone(&context.driver);
    watches.claims.push(Box::new(move |event| {
        if let Event::Apply(claim) | Event::InitApply(claim) = event
            && next_step(claim) != Step::Nothing
            && may_be_ours(claim, &driver)
        {
            queue.add(Key::of(claim));
        }
    }));
}

struct Modification {
    context: Context,
}

impl Worker for Modification {
    async fn work(&self, key: &Key, attempts: &mut Attempts) -> Result<(), Error> {
        let Context { client, driver, events, .. } = &self.context;
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), &key.namespace);
        let claim = claims.get(&key.name).await?;
        let step = next_step(&claim);
        if step == Step::Nothing {
            return Ok(());
        }
        let Some(volume) = find_volume(client, &claim, driver).await? else { return Ok(()) };
        match step {
            Step::Nothing => Ok(()),
            Step::Cancel => {
                self.save(&claim, "", Progress::Cancelled).await?;
                let note = "The volume keeps its attributes";
                events.write(&claim.object_ref(&()), Kind::Normal, "VolumeModifyCancelled", note);
                Ok(())
            }
            Step::Change(class) => {
                attempts.begin(&(&claim.metadata.uid, class))?;
                self.change(&claim, &volume, class, attempts).await
            }
        }
    }
}

impl Modification {
    async fn change(
        &self,
        claim: &PersistentVolumeClaim,
        volume: &PersistentVolume,
        class: &str,
        attempts: &mut Attempts,
    ) -> Result<(), Error> {
        let Context { client, driver, plugin, events, settings, .. } = &self.context;
        let (about, name) = (claim.object_ref(&()), volume.name_any());
        let fail = |reason: String| {
            events.write(&about, Kind::Warning, "VolumeModifyFailed", &reason);
            Error::Failed(reason)
        };
        let parameters = match parameters(client, driver, class).await? {
            Ok(parameters) => parameters,
            Err(reason) => {
                self.save(claim, class, Progress::Pending).await?;
                return Err(fail(reason));
            }
        };
        let secret = secrets::annotated(volume, MODIFY_SECRET);
        let secrets =
            secrets::read(client, secret.as_ref()).await.map_err(|error| match error {
                Error::Failed(reason) => fail(reason),
                error => error,
            })?;
        let claim = &self.save(claim, class, Progress::Begun).await?;
        let note = format!("Changing volume {name} to VolumeAttributesClass {class}");
        events.write(&about, Kind::Normal, "VolumeModify", &note);

        let csi = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
        let names = names_for_driver(&Key::of(claim), &name);
        let names = names.into_iter().filter(|_| settings.extra_modify_metadata);
        let request = ControllerModifyVolumeRequest {
            volume_id: csi.map(|csi| csi.volume_handle.clone()).unwrap_or_default(),
            secrets,
            mutable_parameters: parameters.into_iter().chain(names).collect(),
        };
        let answer = plugin.call(plugin.controller().controller_modify_volume(request)).await;
        if let Err(status) = answer {
            if status.code() == Code::InvalidArgument {
                attempts.pause_for(PAUSE_AFTER_INFEASIBLE);
            }
            self.save(claim, class, Progress::Failed(&status)).await?;
            return Err(fail(describe(&status)));
        }
        // In the other order, a crash in between would leave the PersistentVolume as it was.
        let patch = json!({
            "metadata": {"uid": volume.metadata.uid},
            "spec": {"volumeAttributesClassName": class},
        });
        let volumes = Api::<PersistentVolume>::all(client.clone());
        volumes.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await?;
        self.save(claim, class, Progress::Finished).await?;
        tracing::info!(volume = name, class, "volume changed");
        let note = format!("Volume {name} has VolumeAttributesClass {class} now");
        events.write(&about, Kind::Normal, "VolumeModifySuccessful", &note);
        Ok(())
    }

    async fn save(
        &self,
        claim: &PersistentVolumeClaim,
        class: &str,
        progress: Progress<'_>,
    ) -> Result<PersistentVolumeClaim, Error> {
        self.context.patch_status(claim, &patch(claim, class, progress)).await
    }
}
