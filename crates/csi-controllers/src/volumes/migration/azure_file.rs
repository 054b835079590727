//! Translates in-tree PVs of Azure File.
//!
//! A volume ID starts with `GROUP#ACCOUNT#SHARE`. An in-tree PV has the resource group in an
//! annotation, and the storage account in the name of its Secret.

use k8s_openapi::api::core::v1::{
    AzureFilePersistentVolumeSource, CSIPersistentVolumeSource, PersistentVolumeSpec,
    SecretReference,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::{annotation, take_parameter};

const RESOURCE_GROUP_ANNOTATION: &str = "kubernetes.io/azure-file-resource-group";
const SHARE_ATTRIBUTE: &str = "sharename";
/// The text before the storage account in the name of a generated Secret.
const SECRET_PREFIX: &str = "azure-storage-account-";
/// The text after the storage account in the name of a generated Secret.
const SECRET_SUFFIX: &str = "-secret";

/// Removes `azureFile` from a PV's spec, and returns the equivalent value for `spec.csi`.
pub(super) fn take_as_csi_source(
    metadata: &ObjectMeta,
    spec: &mut PersistentVolumeSpec,
) -> Result<CSIPersistentVolumeSource, String> {
    let share = spec.azure_file.take().ok_or("expected a volume with azureFile")?;
    let namespace = share
        .secret_namespace
        .or_else(|| spec.claim_ref.as_ref()?.namespace.clone())
        .filter(|namespace| !namespace.is_empty())
        .ok_or("expected the Secret's namespace in azureFile.secretNamespace or claimRef")?;
    let group = annotation(metadata, RESOURCE_GROUP_ANNOTATION).unwrap_or_default();
    let account = account_in_secret_name(&share.secret_name).unwrap_or(&share.secret_name);
    let pv_name = metadata.name.as_deref().unwrap_or_default();
    Ok(CSIPersistentVolumeSource {
        volume_handle: [group, account, &share.share_name, pv_name, &namespace].join("#"),
        read_only: share.read_only,
        volume_attributes: Some([(SHARE_ATTRIBUTE.into(), share.share_name)].into()),
        node_stage_secret_ref: Some(SecretReference {
            name: Some(share.secret_name),
            namespace: Some(namespace),
        }),
        ..Default::default()
    })
}

/// Converts a CSI volume source into `azureFile` in a PV's spec.
///
/// The node stage Secret takes precedence over the volume attributes. The volume ID is read only if
/// the share or the Secret is then still unknown.
pub(super) fn set_in_tree_source(
    metadata: &mut ObjectMeta,
    spec: &mut PersistentVolumeSpec,
    source: CSIPersistentVolumeSource,
) -> Result<(), String> {
    let mut attributes = source.volume_attributes.unwrap_or_default();
    let mut attribute = |name| take_parameter(&mut attributes, name);
    let (secret_name, secret_namespace) = match source.node_stage_secret_ref {
        Some(SecretReference { name: Some(name), namespace }) if !name.is_empty() => {
            (Some(name), namespace.unwrap_or_default())
        }
        _ => (
            attribute("secretname"),
            attribute("secretnamespace").unwrap_or_else(|| "default".into()),
        ),
    };
    let names =
        [attribute(SHARE_ATTRIBUTE), secret_name].map(|name| name.filter(|name| !name.is_empty()));
    let [share_name, secret_name] = match names {
        [Some(share_name), Some(secret_name)] => [share_name, secret_name],
        [share_name, secret_name] => {
            let id = source.volume_handle;
            let [group, account, share, ..] = Vec::from_iter(id.split('#'))[..] else {
                return Err(format!("expected a volume ID like GROUP#ACCOUNT#SHARE, got {id:?}"));
            };
            if !group.is_empty() {
                let annotations = metadata.annotations.get_or_insert_default();
                annotations.insert(RESOURCE_GROUP_ANNOTATION.into(), group.into());
            }
            [
                share_name.unwrap_or_else(|| share.into()),
                secret_name.unwrap_or_else(|| format!("{SECRET_PREFIX}{account}{SECRET_SUFFIX}")),
            ]
        }
    };
    spec.azure_file = Some(AzureFilePersistentVolumeSource {
        share_name,
        secret_name,
        secret_namespace: Some(secret_namespace),
        read_only: source.read_only,
    });
    Ok(())
}

/// Returns the storage account in the name of a generated Secret, or None for any other name.
fn account_in_secret_name(name: &str) -> Option<&str> {
    let (_, rest) = name.split_once(SECRET_PREFIX)?;
    let (account, _) = rest.rsplit_once(SECRET_SUFFIX)?;
    (!account.is_empty()).then_some(account)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn an_in_tree_pv_keeps_the_group_account_and_share_of_its_volume_id(id in "[^#]{0,5}#(-secret|[^#]){1,5}#[^#]{1,5}", rest in "(#.{0,5})?") {
            let mut metadata = ObjectMeta { name: Some("pv".into()), ..Default::default() };
            let mut spec = PersistentVolumeSpec::default();
            let source = CSIPersistentVolumeSource { volume_handle: format!("{id}{rest}"), ..Default::default() };
            set_in_tree_source(&mut metadata, &mut spec, source).unwrap();
            prop_assert_eq!(take_as_csi_source(&metadata, &mut spec).unwrap().volume_handle, id + "#pv#default");
        }
    }
}
