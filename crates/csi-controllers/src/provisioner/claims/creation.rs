//! Calls CreateVolume, and acts on its answer.
//!
//! If a local clone or restore fits neither on its node nor on the source's node, the PVC waits with an
//! event. With `--node-deployment`, the PVC returns to the scheduler instead.

use csi_proto::csi::v1::{DeleteVolumeRequest, Volume};
use kube::ResourceExt;
use tonic::Code;

use super::{Claims, home};
use crate::api::error::Error;
use crate::api::objects::Api;
use crate::provisioner::nodes;
use crate::provisioner::order::{Order, requested_bytes};
use crate::runtime::context::Context;
use crate::runtime::plugin::UNCERTAIN;
use crate::volumes::ownership::Owner;
use crate::volumes::space::Change;
use crate::volumes::{access, secrets};

impl Claims {
    /// Returns whether the claim has a new volume. Otherwise another node takes care of it.
    pub(super) async fn create(&self, order: &Order) -> Result<bool, Error> {
        let Context { client, plugin, driver, config, events, presence, .. } = &self.context;
        presence.check_ready()?;
        let mut request = order.request(driver, config)?;
        request.secrets = secrets::read(client, order.secrets.provisioner.as_ref()).await?;
        self.protection.begin(order).await?;
        let place = driver.node().map(|node| format!(" on node {}", node.name));
        let note = format!("Creating a volume{}", place.unwrap_or_default());
        events.normal(order.claim.clone(), "Provisioning", &note);
        match plugin.call(plugin.controller().create_volume(request)).await {
            Ok(answer) => Box::pin(self.save(order, answer.volume.unwrap_or_default())).await,
            Err(error) => Box::pin(self.recover(order, error)).await.map(|()| false),
        }
    }

    /// Decides where to try again. Fails unless the claim has moved to the node of its source.
    async fn recover(&self, order: &Order, error: Error) -> Result<(), Error> {
        let Context { client, driver, config, events, space, .. } = &self.context;
        let (id, node) = (order.id(), order.node.as_deref().filter(|_| driver.has_topology()));
        let outcome = Outcome::of(error.code().unwrap_or(Code::Unknown), node.is_some());
        if outcome == Outcome::Uncertain {
            return Err(format!("{error} (retrying)").into());
        }
        self.protection.abandon(order).await?;
        if outcome == Outcome::NoSpace {
            space.add(Change::Class(order.class.name_any()));
        }
        // The driver was asked first, because some can copy from other nodes.
        let is_elsewhere =
            error.code().is_some_and(|it| may_mean_elsewhere(it, driver.node().is_some()));
        let home = match order.source.as_ref().filter(|_| is_elsewhere && driver.has_topology()) {
            Some(source) => home::find(&self.context, source, &order.class, node).await,
            None => Ok(None),
        };
        // The scheduler cannot help a driver that copies only on the node of the source. One that was
        // written for external-provisioner may copy anywhere.
        let mut can_leave = config.node_deployment;
        let reason = match home {
            Ok(None) if outcome != Outcome::NoSpace => return Err(error),
            Ok(None) => {
                can_leave = true;
                error.to_string()
            }
            Ok(Some(home)) if node == Some(&home) => {
                format!("{error} (on node {home}, which has the source)")
            }
            Ok(Some(home)) => {
                nodes::select(client, &id, node, Some(&home)).await?;
                let note = format!(
                    "The source is on node {home}, so the volume and its pods have to be there"
                );
                events.normal(order.claim.clone(), "SourceNodeSelected", &note);
                return Ok(());
            }
            Err(why @ Error::Forbidden(_)) => {
                can_leave = true;
                format!("{error} (cannot find the node of the source: {why})")
            }
            Err(why) => format!("{error} (cannot use the node of the source: {why})"),
        };
        match node.filter(|_| can_leave && outcome == Outcome::NoSpace) {
            Some(node) => Err(nodes::reschedule(client, &id, node, reason).await),
            None => Err(reason.into()),
        }
    }

    /// Saves a new volume in the API server, where Kubernetes binds it to the claim.
    async fn save(&self, order: &Order, created: Volume) -> Result<bool, Error> {
        let Context { client, driver, config, events, space, .. } = &self.context;
        let (name, id) = (&order.name, created.volume_id.clone());
        let volume = check(order, &created).map(|()| order.volume(driver, config, created));
        let volume = match driver.replaces(&order.class.provisioner) {
            Some(kind) => volume.and_then(|volume| kind.volume_from_csi(volume)),
            None => volume,
        };
        let mut volume = match volume {
            Ok(volume) => volume,
            // After a restart, it is unknown whether the volume has been used meanwhile.
            Err(reason) if !order.is_new || id.is_empty() || self.saved(name).await?.is_some() => {
                return Err(reason.into());
            }
            Err(reason) => {
                self.discard(order, id)
                    .await
                    .map_err(|it| format!("{reason} (cannot delete it: {it})"))?;
                return Err(reason.into());
            }
        };
        volume.metadata.finalizers.take_if(|_| !config.features.volume_finalizer);
        space.add(Change::of(&volume));
        match Api::all(client.clone()).add(&volume).await {
            Ok(()) => {}
            Err(kube::Error::Api(status)) if status.is_already_exists() => {
                return self.settle(order, id).await.map(|()| false);
            }
            Err(error) => {
                return Err(match Error::of_change(error) {
                    error @ Error::Unreachable(_) => error,
                    error => format!("cannot create the PV: {error}").into(),
                });
            }
        }
        self.protection.finish(order).await?;
        tracing::info!(volume = name, claim = %order.id().key, "volume created");
        let note = format!("Successfully provisioned volume {name}");
        events.normal(order.claim.clone(), "ProvisioningSucceeded", &note);
        Ok(true)
    }

    /// Ends an order whose PersistentVolume exists already. While this node was away, the claim may have
    /// got a volume on another one.
    async fn settle(&self, order: &Order, id: String) -> Result<(), Error> {
        let saved = self.saved(&order.name).await?.ok_or(Error::Conflict)?;
        if self.context.driver.owner_of_volume(&saved) == Owner::OtherNode {
            let (spec, csi) = access::csi_volume(&saved)?;
            // With the same ID, it could be the same volume.
            if csi.volume_handle != id && spec.claim_ref.is_some_and(|it| it.uid == order.claim.uid)
            {
                return self.discard(order, id).await;
            }
            tracing::warn!(
                volume = id,
                "not deleting a volume that may be unused: its PV belongs to another node"
            );
        }
        self.protection.finish(order).await
    }

    /// Deletes a volume that never had a PersistentVolume. After a failure, the order is still
    /// unfinished, so the next attempt gets the volume again.
    async fn discard(&self, order: &Order, volume_id: String) -> Result<(), Error> {
        let Context { client, plugin, .. } = &self.context;
        let secrets = secrets::read(client, order.secrets.provisioner.as_ref()).await?;
        plugin
            .call(plugin.controller().delete_volume(DeleteVolumeRequest { volume_id, secrets }))
            .await?;
        tracing::info!(volume = order.name, "unused volume deleted");
        self.protection.abandon(order).await
    }
}

/// Fails if a new volume is not what the claim asks for.
fn check(order: &Order, created: &Volume) -> Result<(), String> {
    let (size, wanted) = (created.capacity_bytes, requested_bytes(&order.spec)?);
    if size != 0 && size < wanted {
        return Err(format!("the volume has {size} bytes instead of {wanted}"));
    }
    if order.source.is_some() && created.content_source.is_none() {
        return Err(
            "the driver has created an empty volume instead of a clone or restore".to_owned()
        );
    }
    Ok(())
}

/// Whether drivers answer so for a source that is on another node. A moved claim binds its pod to
/// that node, so an error that may pass is not enough.
fn may_mean_elsewhere(code: Code, is_on_node: bool) -> bool {
    match code {
        Code::NotFound | Code::InvalidArgument => true,
        // For a driver that manages all nodes, the selected one may just be full.
        Code::ResourceExhausted => is_on_node,
        _ => false,
    }
}

/// What an error of CreateVolume means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// The volume may have been created, or still be.
    Uncertain,
    /// There is no volume. The next attempt may succeed, also after INVALID_ARGUMENT: some drivers
    /// return that code for a wrong key in a Secret.
    Failed,
    /// There is no volume, but another node may have room for it.
    NoSpace,
}

impl Outcome {
    fn of(code: Code, can_move: bool) -> Self {
        match code {
            Code::ResourceExhausted if can_move => Self::NoSpace,
            Code::ResourceExhausted => Self::Failed,
            code if UNCERTAIN.contains(&code) => Self::Uncertain,
            _ => Self::Failed,
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;

    /// The codes and what follows are those of external-provisioner's own test.
    #[test]
    fn errors_of_create_volume() {
        for (code, expected) in [
            (Code::Cancelled, Outcome::Uncertain),
            (Code::DeadlineExceeded, Outcome::Uncertain),
            (Code::Unavailable, Outcome::Uncertain),
            (Code::Aborted, Outcome::Uncertain),
            (Code::InvalidArgument, Outcome::Failed),
            (Code::Unknown, Outcome::Failed),
            (Code::NotFound, Outcome::Failed),
            (Code::AlreadyExists, Outcome::Failed),
            (Code::PermissionDenied, Outcome::Failed),
            (Code::FailedPrecondition, Outcome::Failed),
            (Code::OutOfRange, Outcome::Failed),
            (Code::Unimplemented, Outcome::Failed),
            (Code::Internal, Outcome::Failed),
            (Code::DataLoss, Outcome::Failed),
            (Code::Unauthenticated, Outcome::Failed),
        ] {
            for can_move in [true, false] {
                assert_eq!(Outcome::of(code, can_move), expected, "{code:?}");
            }
        }
        assert_eq!(Outcome::of(Code::ResourceExhausted, true), Outcome::NoSpace);
        assert_eq!(Outcome::of(Code::ResourceExhausted, false), Outcome::Failed);
    }
}
