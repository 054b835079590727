//! Defines the Kubernetes names that differ between single snapshots and group snapshots.

/// The finalizer, annotations, fields and event reasons of either single snapshots or group
/// snapshots.
pub(super) struct SnapshotKindNames {
    /// The lowercase kind of the object that users create, as it appears in parameters and
    /// placeholders.
    pub(super) user_kind: &'static str,
    /// The finalizer that keeps a snapshot content until its snapshot is deleted in the driver.
    pub(super) finalizer: &'static str,
    /// The key that marks a snapshot content while it is unknown whether the driver has created
    /// the snapshot.
    ///
    /// The key is written as an annotation, for csi-snapshotter. It is also written as a label,
    /// because the snapshot-controller can overwrite the annotations with an older version.
    pub(super) being_created: &'static str,
    /// The annotation with which the snapshot-controller says that the user's VolumeSnapshot or
    /// VolumeGroupSnapshot is being deleted.
    pub(super) being_deleted: &'static str,
    /// The two annotations in which the snapshot-controller writes the name and namespace of the
    /// Secret for creating and deleting the snapshot.
    pub(super) secret_annotations: [&'static str; 2],
    /// The part of the snapshot class parameters that names the Secret for looking up an existing
    /// snapshot, as in `csi.storage.k8s.io/PURPOSE-secret-name`.
    pub(super) lookup_secret_purpose: &'static str,
    /// The name of the status field that holds the driver's ID of the snapshot.
    pub(super) handle_field: &'static str,
    /// The reason of the event for a failed creation.
    pub(super) creation_failed_reason: &'static str,
    /// The reason of the event for any failure other than a creation or a deletion.
    pub(super) check_failed_reason: &'static str,
    /// The reason of the event for a failed deletion.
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

/// The purposes for which a VolumeSnapshotClass or VolumeGroupSnapshotClass may name a Secret, as
/// in `csi.storage.k8s.io/PURPOSE-secret-name`.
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
/// The label that marks an imported VolumeSnapshotContent whose snapshot belongs to a group in the
/// driver.
///
/// The group's ID is not written into the status, because the VolumeSnapshot would then never
/// become ready.
pub(super) const IMPORTED_MEMBER_LABEL: &str = "csi-identity/group-member";
