# Name of the driver. A second installation in the same cluster needs its own release name, driverName, dataDir, pools,
# StorageClass names and VolumeSnapshotClass name.
driverName: loop.csi.internal

# Root directory of the kubelet. k0s and microk8s use another directory than this default.
kubeletDir: /var/lib/kubelet

# Directory on each node for the volumes of the pool `default`. Uninstalling the chart does not delete it.
dataDir: /var/lib/csi-driver-loop

# Additional pools. A StorageClass selects a pool by its name. A node uses a pool if a disk is mounted at the pool's
# directory, or if you have created the subdirectory `volumes` there. To remove a pool or a StorageClass with `--set
# KEY=null`, add --reset-then-reuse-values. With --reuse-values, Helm keeps the old entry.
#
#   pools:
#     fast: /mnt/fast
#     slow: /mnt/slow
pools: {}

# Mount the node's /proc into the driver's container. The driver opens dataDir and the pools through /proc, and so
# notices each disk that is mounted, unmounted or replaced. Set this to false only if a security policy forbids that
# access. The container then mounts dataDir and the parent directory of each pool, and you have to restart the driver's
# pod whenever the disk of dataDir changes.
followHostMounts: true

# Percentage of a disk that the driver keeps free if the kubelet uses the same disk. The kubelet evicts pods when less
# than 15 % is free. Writes to thin volumes can still use this space.
keepFree: 20

# Allow new volumes, snapshots and expansions in pools on Btrfs, tmpfs, ramfs or an overlay, which can lose data. Test
# clusters such as k3d need this.
allowUnsafeFilesystem: false

# The driver, pool, fsType, thin and reclaimPolicy of a StorageClass are immutable. To change them, also choose a new
# name. `helm upgrade` then replaces the StorageClass. Existing volumes keep working, but cannot be expanded without
# their StorageClass. To keep both StorageClasses, leave these values unchanged and add an entry to storageClasses.
storageClass:
  name: loop
  default: false
  # A key of pools, or `default` for dataDir
  pool: default
  # ext4 or xfs. Before Linux 5.14, thin volumes need xfs, because ext4 can lose synced files on a full disk.
  fsType: ext4
  # Allocate disk space only when a pod writes. The total size of the volumes can then exceed the disk, and pods can
  # fill the disk despite keepFree. Use this only for a pool that is not on the kubelet's disk.
  thin: false
  reclaimPolicy: Delete
  mountOptions: []
  allowedTopologies: []
  labels: {}
  annotations: {}

# Additional StorageClasses, by name. Each entry accepts the keys of storageClass except `name`. An omitted key gets the
# default shown above, even if you have changed that key in storageClass.
#
#   storageClasses:
#     fast: {pool: fast, fsType: xfs, mountOptions: [noatime]}
#     scratch: {pool: slow, thin: true, fsType: xfs}
storageClasses: {}

# Snapshots need the CRDs and the snapshot-controller of external-snapshotter. If the CRDs are missing, the chart
# installs the driver without snapshot support.
snapshotClass:
  name: loop
  deletionPolicy: Delete
  labels: {}
  annotations: {}

# Write the driver's version and readiness to the CSINode, for `csi-identity status`. This gives the driver the RBAC
# permission to patch CSINodes.
publishIdentity: true

# While the driver on a node is not ready, create no volume or snapshot on that node, and report no free capacity.
gateOnReadiness: true

# Key of a taint that you set on new nodes, such as loop.csi.internal/not-ready. The driver removes the taint when the
# driver is registered and ready. This gives the driver the RBAC permission to patch Nodes.
startupTaint: ""

# On Kubernetes 1.37 and later, do not schedule pods with volumes to nodes where the driver is not registered. Set this
# to false if your autoscaler does not simulate the CSINodes of new nodes.
preventPodSchedulingIfMissing: true

# On Kubernetes 1.30 and later, let the driver on each node change only the objects of that node. Without this
# ValidatingAdmissionPolicy, the driver's RBAC permissions apply to all PVs, PVCs, snapshots and nodes. See
# docs/guides/loop-clusters.md.
admissionPolicy: true

# Let the driver see the processes of its node, so that it can report which process keeps a volume from being unmounted.
hostPID: true

# Mount the node's /etc/selinux and /sys/fs/selinux into the driver's container, and let the sidecars reach the driver's
# socket. The mount option `context` needs these directories. Use this only on nodes with SELinux. It has not been
# tested on such a node.
seLinux: false

# Run the upstream sidecars next to the driver. Use them for a comparison, or if a privileged container must not have
# access to the API server. The sidecars need many times the driver's memory. With the sidecars, publishIdentity,
# gateOnReadiness, preventPodSchedulingIfMissing and hostPID have no effect.
#
# With the sidecars, the snapshot-controller also needs the flag --enable-distributed-snapshotting. That flag makes it
# list nodes, which its default RBAC permissions do not allow. Grant the permission before you add the flag. Otherwise,
# snapshots stop working for every driver in the cluster.
#
#   kubectl create clusterrole snapshot-controller-nodes --verb=get,list,watch --resource=nodes
#   kubectl create clusterrolebinding snapshot-controller-nodes --clusterrole=snapshot-controller-nodes \
#     --serviceaccount=kube-system:snapshot-controller
sidecars: false

# Level of the driver's log: error, info or debug. With debug, the driver logs the request of each storage call, without
# its secrets.
logLevel: info

# docs/guides/monitoring.md has the steps, and docs/reference/alerts.md explains the alerts. The PodMonitor and the
# rules need the CRDs of the Prometheus Operator. They also need the labels that your Prometheus selects. For
# kube-prometheus-stack, set the label `release` to the name of its Helm release.
monitoring:
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
    annotations: {}
  rules:
    enabled: false
    # Names of the alerts to omit
    disabled: []
    # Label selector for the driver's metrics, such as job="loop". Set it if you scrape the driver without the
    # PodMonitor.
    selector: ""
    labels: {}
    annotations: {}
  # A ConfigMap with the label grafana_dashboard: "1", for the sidecar of Grafana's chart
  dashboard:
    enabled: false
    # If empty, the namespace of the release
    namespace: ""
    labels: {}
    annotations: {}

images:
  # If empty, local.invalid/csi-driver-loop with the appVersion of the chart as its tag
  driver: ""
  # Images of the upstream sidecars
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1

# For a private registry: [{name: SECRET}], in the namespace of the release
imagePullSecrets: []

# Resources of the driver's container. A memory limit also covers mkfs, fsck, and the page cache used to copy images.
resources:
  requests: {cpu: 10m, memory: 16Mi}
# Resources of each upstream sidecar
sidecarResources:
  requests: {cpu: 5m, memory: 32Mi}

# Labels and annotations for all objects of the chart. The pods also get these labels, except `app`, which the DaemonSet
# uses as its selector.
labels: {}
annotations: {}
# Labels and annotations for the pods only
podLabels: {}
podAnnotations: {}

priorityClassName: system-node-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
