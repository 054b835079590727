//! Finds the volume that the error of a container is about, if the container cannot start.
//!
//! The kubelet does not check a volume after it has mounted the volume. A dead mount, such as a FUSE
//! mount whose server has terminated, therefore shows only when a container restarts. Kubernetes has
//! no field for that cause, so this module reads the messages of the kubelet and the runtime.

/// The parts of a path in a pod's directory that precede the name of a CSI volume.
const CSI_DIRECTORIES: [&str; 3] =
    ["/volumes/kubernetes.io~csi/", "/volumeDevices/kubernetes.io~csi/", "/volume-subpaths/"];

/// The name by which the error of a container refers to a volume.
#[derive(Debug, PartialEq)]
pub(super) enum MentionedVolume<'a> {
    /// The name of a PV or of an inline CSI volume, from a path on the node.
    InPath(&'a str),
    /// The name in the pod's `spec.volumes`, from an error about a `subPath`. The volume may be of
    /// any kind.
    InPodSpec(&'a str),
}

/// Returns the volume that the error of a container mentions, if the error mentions a volume.
pub(super) fn mentioned_volume(error: &str) -> Option<MentionedVolume<'_>> {
    for directory in CSI_DIRECTORIES {
        if let Some((_, rest)) = error.split_once(directory) {
            return rest.split(['/', '"', '\\', ':', ' ']).next().map(MentionedVolume::InPath);
        }
    }
    let (step, rest) = error.split_once(" for volumeMount \"")?;
    let (name, _) = rest.split_once('"')?;
    step.contains("subPath").then_some(MentionedVolume::InPodSpec(name))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn any_volume_name_is_found_in_any_message(name in "[a-z0-9.-]{1,63}", text in "[^/\"]*") {
            for path in [
                format!("volumes/kubernetes.io~csi/{name}/mount"),
                format!("volume-subpaths/{name}/app/0"),
                format!("volumeDevices/kubernetes.io~csi/{name}"),
            ] {
                let error = format!("{text} /kubelet/pods/1/{path}: {text}");
                prop_assert_eq!(mentioned_volume(&error), Some(MentionedVolume::InPath(&name)));
            }
            prop_assert_eq!(mentioned_volume(&text), None);
        }
    }
}
