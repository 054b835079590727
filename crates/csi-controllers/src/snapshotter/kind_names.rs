//! Defines the Kubernetes names that differ between single snapshots and group snapshots.

/// The names that differ between single snapshots and group snapshots: the finalizer, the
/// annotations, a status field and the event reasons. There is one value of this type for each of
/// the two kinds.
pub(super) struct SnapshotKindNames {
    /// Either `volumesnapshot` or `volumegroupsnapshot`. The word is used in parameter keys, such
    /// as `csi.storage.k8s.io/volumesnapshot/name`, and in messages.
    pub(super) user_kind: &'static str,
    /// The finalizer that keeps a VolumeSnapshotContent or VolumeGroupSnapshotContent until the
    /// driver has deleted its snapshot.
    pub(super) finalizer: &'static str,
    /// The key of the annotation and the label that mark a VolumeSnapshotContent or
    /// VolumeGroupSnapshotContent while it is unknown whether the driver has created its snapshot.
    ///
    /// The upstream csi-snapshotter reads the annotation. The label has the same meaning, and is
    /// needed because the snapshot-controller can overwrite the annotations with an older version.
    pub(super) being_created: &'static str,
    /// The annotation with which the snapshot-controller says that the user's VolumeSnapshot or
    /// VolumeGroupSnapshot is being deleted.
    pub(super) being_deleted: &'static str,
    /// The two annotations in which the snapshot-controller writes the name and namespace of the
    /// Secret for creating and deleting the snapshot.
    pub(super) secret_annotations: [&'static str; 2],
    /// The part `PURPOSE` of the snapshot class parameter `csi.storage.k8s.io/PURPOSE-secret-name`
    /// that names the Secret for ListSnapshots or GetVolumeGroupSnapshot, such as
    /// `snapshotter-list`.
    pub(super) lookup_secret_purpose: &'static str,
    /// The name of the field in the status of a VolumeSnapshotContent or VolumeGroupSnapshotContent
    /// that holds the driver's ID of the snapshot.
    pub(super) handle_field: &'static str,
    /// The `reason` of the Kubernetes event that is emitted when creating a snapshot fails.
    pub(super) creation_failed_reason: &'static str,
    /// The `reason` of the Kubernetes event for all snapshot failures other than a failed creation
    /// or deletion, such as a failed readiness check.
    pub(super) check_failed_reason: &'static str,
    /// The `reason` of the Kubernetes event that is emitted when deleting a snapshot fails.
    pub(super) deletion_failed_reason: &'static str,
}

pub(super) const SINGLE_SNAPSHOT_NAMES: SnapshotKindNames = SnapshotKindNames {
    user_kind: "volumesnapshot",
    finalizer: "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection",
    being_created: "snapshot.storage.kubernetes.io/volumesnapshot-being-created",
    being_deleted: "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted",
    secret_annotations: [
        "snapshot.storage.kubernetes.io/deletion-secret-name",
        "snapshot.storage.kubernetes.io/deletion-secret-namespace",
    ],
    lookup_secret_purpose: "snapshotter-list",
    handle_field: "snapshotHandle",
    creation_failed_reason: "SnapshotCreationFailed",
    check_failed_reason: "SnapshotContentCheckandUpdateFailed",
    deletion_failed_reason: "SnapshotDeleteError",
};

pub(super) const GROUP_SNAPSHOT_NAMES: SnapshotKindNames = SnapshotKindNames {
    user_kind: "volumegroupsnapshot",
    finalizer: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshotcontent-bound-protection",
    being_created: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-created",
    being_deleted: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-deleted",
    secret_annotations: [
        "groupsnapshot.storage.kubernetes.io/deletion-secret-name",
        "groupsnapshot.storage.kubernetes.io/deletion-secret-namespace",
    ],
    lookup_secret_purpose: "group-snapshotter-get",
    handle_field: "volumeGroupSnapshotHandle",
    creation_failed_reason: "GroupSnapshotCreationFailed",
    check_failed_reason: "GroupSnapshotContentCheckandUpdateFailed",
    deletion_failed_reason: "GroupSnapshotDeleteError",
};

/// The valid values of `PURPOSE` in the parameter `csi.storage.k8s.io/PURPOSE-secret-name` of a
/// VolumeSnapshotClass or VolumeGroupSnapshotClass.
pub(super) const SECRET_PURPOSES: [&str; 4] = [
    "snapshotter",
    "group-snapshotter",
    SINGLE_SNAPSHOT_NAMES.lookup_secret_purpose,
    GROUP_SNAPSHOT_NAMES.lookup_secret_purpose,
];
/// The annotation with the group's ID, which the snapshot-controller puts on the
/// VolumeSnapshotContent of each member of a group snapshot.
pub(super) const GROUP_MEMBER_ANNOTATION: &str =
    "groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle";
/// The label that marks a pre-provisioned VolumeSnapshotContent whose snapshot, according to the
/// driver, is a member of a group snapshot.
///
/// The status has a field for the group's ID, but the snapshotter cannot use it: with that field
/// set, the VolumeSnapshot would never become ready.
pub(super) const IMPORTED_MEMBER_LABEL: &str = "csi-identity/group-member";
