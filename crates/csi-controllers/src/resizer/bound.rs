//! Volumes that have a claim.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::{Api, Client};

use crate::api::error::Error;
use crate::volumes::driver::Driver;
use crate::volumes::ownership::Owner;

/// Whether the volume of a claim may be one of this driver that is taken care of here.
///
/// Somebody may have written the PersistentVolume, so that the claim does not say whose it is.
pub(crate) fn may_be_ours(claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    match driver.owner_of_claim(claim) {
        Some(owner) => owner == Owner::Us,
        None => claim.status.as_ref().is_some_and(|it| it.phase.as_deref() == Some("Bound")),
    }
}

/// The volume of a claim, if it is one of this driver that is taken care of here.
pub(crate) async fn find_volume(
    client: &Client,
    claim: &PersistentVolumeClaim,
    driver: &Driver,
) -> Result<Option<PersistentVolume>, Error> {
    let name = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref()).unwrap_or_default();
    if name.is_empty() {
        return Ok(None);
    }
    let volume = Api::<PersistentVolume>::all(client.clone()).get(name).await?;
    Ok(belongs_to(&volume, claim, driver).then_some(volume))
}

fn belongs_to(volume: &PersistentVolume, claim: &PersistentVolumeClaim, driver: &Driver) -> bool {
    let Some(spec) = &volume.spec else { return false };
    driver.owner_of_volume(volume) == Owner::Us
        && spec.claim_ref.as_ref().is_some_and(|bound| bound.uid == claim.metadata.uid)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::api::names::{PROVISIONERS, SELECTED_NODE};

    #[test]
    fn foreign_volumes_are_left_alone() {
        let driver = Driver::example();
        let claim = from_value(json!({"metadata": {"uid": "c1"}})).unwrap();
        let own = json!({
            "metadata": {},
            "spec": {
                "claimRef": {"uid": "c1"},
                "csi": {"driver": "loop.csi.internal", "volumeHandle": "v1"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [
                    {"matchExpressions": [{"key": "node", "operator": "In", "values": ["node-1"]}]}
                ]}},
            },
        });
        assert!(belongs_to(&from_value(own.clone()).unwrap(), &claim, &driver));
        let changes: [fn(&mut Value); 4] = [
            |it| it["spec"]["csi"]["driver"] = json!("other.csi.internal"),
            |it| it["spec"]["nodeAffinity"] = Value::Null,
            |it| it["spec"]["claimRef"] = Value::Null,
            |it| it["spec"]["claimRef"]["uid"] = json!("another claim of this name"),
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let mut foreign = own.clone();
            change(&mut foreign);
            assert!(!belongs_to(&from_value(foreign).unwrap(), &claim, &driver), "{index}");
        }
    }

    #[test]
    fn claims_that_are_worth_a_look() {
        let [key, _] = PROVISIONERS;
        for (annotations, phase, expected) in [
            (json!({key: "loop.csi.internal", SELECTED_NODE: "node-1"}), "Bound", true),
            (json!({key: "loop.csi.internal", SELECTED_NODE: "node-2"}), "Bound", false),
            (json!({key: "other.csi.internal", SELECTED_NODE: "node-1"}), "Bound", false),
            (json!({}), "Bound", true),
            (json!({}), "Pending", false),
        ] {
            let claim =
                json!({"metadata": {"annotations": annotations}, "status": {"phase": phase}});
            let claim = from_value(claim).unwrap();
            assert_eq!(may_be_ours(&claim, &Driver::example()), expected, "{annotations} {phase}");
        }
    }
}
