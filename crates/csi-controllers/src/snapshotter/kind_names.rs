//! The names that differ between single snapshots and groups.

pub(super) struct SnapshotKindNames {
    /// The kind that users create, as in parameters and placeholders.
    pub(super) object: &'static str,
    pub(super) finalizer: &'static str,
    /// There while it is uncertain whether the driver has created it. It is an annotation for
    /// csi-snapshotter, and a label because the snapshot-controller overwrites annotations by older ones.
    pub(super) being_created: &'static str,
    /// Written by the snapshot-controller: the user's object is being deleted.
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

/// The secrets that a class of either kind may name.
pub(super) const SECRET_PURPOSES: [&str; 4] = [
    "snapshotter",
    "group-snapshotter",
    SINGLE_SNAPSHOT_NAMES.lookup_secret,
    GROUP_SNAPSHOT_NAMES.lookup_secret,
];
/// An annotation on the contents that the snapshot-controller creates for the members of a group.
pub(super) const GROUP_MEMBER_ANNOTATION: &str =
    "groupsnapshot.storage.k8s.io/volumeGroupSnapshotHandle";
/// A label on an imported snapshot that belongs to a group in the driver. With the group in its status,
/// the VolumeSnapshot would never become ready.
pub(super) const IMPORTED_MEMBER_LABEL: &str = "csi-identity/group-member";
