//! Defines the Kubernetes names that differ between single snapshots and group snapshots.

/// The finalizer, annotations, fields and event reasons of either single snapshots or group
/// snapshots.
pub(super) struct SnapshotKindNames {
    /// The kind that users create, as in parameters and placeholders.
    pub(super) object: &'static str,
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
    /// Written by the snapshot-controller: the secret with which it is created and deleted.
    pub(super) secret: [&'static str; 2],
    /// In the parameters of the class: the secret with which an existing one is found.
    pub(super) lookup_secret: &'static str,
    /// The field of the status with the driver's ID.
    pub(super) handle: &'static str,
    /// Reasons of events.
    pub(super) creation_failed: &'static str,
    pub(super) check_failed: &'static str,
    pub(super) deletion_failed: &'static str,
}

pub(super) const SINGLE_SNAPSHOT_NAMES: SnapshotKindNames = SnapshotKindNames {
    object: "volumesnapshot",
    finalizer: "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection",
    being_created: "snapshot.storage.kubernetes.io/volumesnapshot-being-created",
    being_deleted: "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted",
    secret: [
        "snapshot.storage.kubernetes.io/deletion-secret-name",
        "snapshot.storage.kubernetes.io/deletion-secret-namespace",
    ],
    lookup_secret: "snapshotter-list",
    handle: "snapshotHandle",
    creation_failed: "SnapshotCreationFailed",
    check_failed: "SnapshotContentCheckandUpdateFailed",
    deletion_failed: "SnapshotDeleteError",
};

pub(super) const GROUP_SNAPSHOT_NAMES: SnapshotKindNames = SnapshotKindNames {
    object: "volumegroupsnapshot",
    finalizer: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshotcontent-bound-protection",
    being_created: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-created",
    being_deleted: "groupsnapshot.storage.kubernetes.io/volumegroupsnapshot-being-deleted",
    secret: [
        "groupsnapshot.storage.kubernetes.io/deletion-secret-name",
        "groupsnapshot.storage.kubernetes.io/deletion-secret-namespace",
    ],
    lookup_secret: "group-snapshotter-get",
    handle: "volumeGroupSnapshotHandle",
    creation_failed: "GroupSnapshotCreationFailed",
    check_failed: "GroupSnapshotContentCheckandUpdateFailed",
    deletion_failed: "GroupSnapshotDeleteError",
};

/// The purposes for which a VolumeSnapshotClass or VolumeGroupSnapshotClass may name a Secret, as
/// in `csi.storage.k8s.io/PURPOSE-secret-name`.
pub(super) const SECRET_PURPOSES: [&str; 4] = [
    "snapshotter",
    "group-snapshotter",
    SINGLE_SNAPSHOT_NAMES.lookup_secret,
    GROUP_SNAPSHOT_NAMES.lookup_secret,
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
