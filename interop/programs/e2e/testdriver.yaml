# What csi-driver-loop can do, for the storage tests of Kubernetes
StorageClass: {FromExistingClassName: STORAGE_CLASS}
SnapshotClass: {FromExistingClassName: loop}
DriverInfo:
  Name: loop.csi.internal
  # XFS is not smaller.
  SupportedSizeRange: {Min: 300Mi}
  SupportedFsType: {"": {}, ext4: {}, xfs: {}}
  SupportedMountOption: {noatime: {}}
  TopologyKeys: [topology.loop.csi.internal/node]
  StressTestOptions: {NumPods: 10, NumRestarts: 3}
  VolumeSnapshotStressTestOptions: {NumPods: 3, NumSnapshots: 3}
  Capabilities:
    persistence: true
    block: true
    fsGroup: true
    exec: true
    snapshotDataSource: true
    pvcDataSource: true
    controllerExpansion: true
    nodeExpansion: true
    offlineExpansion: true
    onlineExpansion: true
    readWriteOncePod: true
    multipods: true
    multiplePVsSameID: true
    topology: true
    capacity: true
    singleNodeVolume: true
    volumeLimits: false
    RWX: false
    capReadOnlyMany: false
# Here, everything is fast or does not come.
Timeouts: {PodStart: 2m, PodStartSlow: 3m, PodDelete: 2m, ClaimProvision: 2m, DataSourceProvision: 1m, SnapshotCreate: 1m, SnapshotDelete: 1m}
