# Name of the driver. A second installation in the same cluster needs its own release name, driverName, dataDir,
# pools and names of classes.
driverName: loop.csi.internal

# Root directory of the kubelet, which k0s and microk8s have elsewhere
kubeletDir: /var/lib/kubelet

# Where the volumes of the pool `default` are stored on each node. It stays when the chart is uninstalled.
dataDir: /var/lib/csi-driver-loop

# More pools, which a StorageClass chooses by name. A node has a pool if a disk is mounted at that directory, or if you
# have created a directory `volumes` in it. To remove a pool or a StorageClass with `--set KEY=null`, use
# --reset-then-reuse-values: with --reuse-values, Helm keeps it.
#
#   pools:
#     fast: /mnt/fast
#     slow: /mnt/slow
pools: {}

# Give the driver the node's /proc, through which it opens dataDir and the pools on the node. It then notices each disk
# that is mounted, unmounted or replaced. Turn it off only if a security policy forbids that access. The container then
# mounts dataDir and the parent of each pool, and you have to restart it after each change to the disk of dataDir.
followHostMounts: true

# Percentage of the disk that volumes leave free, if the kubelet uses the same disk: below 15 % it evicts pods. Writes
# to thin volumes can still take that space.
keepFree: 20

# Kubernetes does not change the driver, pool, fsType, thin and reclaimPolicy of a StorageClass. For others, choose a new
# name: `helm upgrade` then replaces the class. Volumes of the old class stay, but cannot grow without it. To keep both,
# leave this one as it is, and add one to storageClasses.
storageClass:
  name: loop
  default: false
  # A name in pools; `default` is dataDir
  pool: default
  # ext4 or xfs
  fsType: ext4
  # Take space only when it is written. The volumes can then be larger than the disk in all, and pods can fill the
  # disk in spite of keepFree. Use it only for a pool that is not on the kubelet's disk.
  thin: false
  reclaimPolicy: Delete
  mountOptions: []
  allowedTopologies: []
  labels: {}
  annotations: {}

# More classes, by name. Each has the keys of storageClass except `name`. What it leaves out has the default shown above,
# whatever you set there.
#
#   storageClasses:
#     fast: {pool: fast, fsType: xfs, mountOptions: [noatime]}
#     scratch: {pool: slow, thin: true}
storageClasses: {}

# Snapshots need the CRDs and the snapshot-controller of external-snapshotter. Without the CRDs, the chart leaves out
# what is for snapshots.
snapshotClass:
  name: loop
  deletionPolicy: Delete
  labels: {}
  annotations: {}

# Write version and readiness to the CSINode, for `csi-identity status`. The driver may then patch CSINodes.
publishIdentity: true

# While the driver on a node is not ready, begin no volume or snapshot there, and report no free capacity.
gateOnReadiness: true

# Key of a taint that new nodes have, such as loop.csi.internal/not-ready. The driver removes it when it is registered
# and ready. It may then patch Nodes.
startupTaint: ""

# From Kubernetes 1.37 on, keep pods with volumes off nodes where the driver is not registered. Turn it off if your
# autoscaler does not simulate the CSINodes of new nodes.
preventPodSchedulingIfMissing: true

# From Kubernetes 1.30 on, let the driver on each node change only what belongs to that node. Without this
# ValidatingAdmissionPolicy, its rights hold for all volumes, claims, snapshots and nodes. SECURITY.md has the details.
admissionPolicy: true

# Let the driver see the processes of its node, so that it can name one that keeps a volume from being unmounted.
hostPID: true

# Give the driver /etc/selinux and /sys/fs/selinux of its node, which the mount option `context` needs, and let the
# sidecars reach its socket. Only for nodes that have SELinux, and not tested on one.
seLinux: false

# Run Kubernetes' own sidecars beside the driver, for comparison, or if a privileged container must not have access to
# the API server. They need many times the memory. Images of 0.1.0 always need them. With sidecars, publishIdentity,
# gateOnReadiness, preventPodSchedulingIfMissing and hostPID have no effect.
#
# With sidecars only, the snapshot-controller needs --enable-distributed-snapshotting. It then lists the nodes, which its
# own manifest does not allow. Allow it first: otherwise, snapshots stop for every driver in the cluster.
#
#   kubectl create clusterrole snapshot-controller-nodes --verb=get,list,watch --resource=nodes
#   kubectl create clusterrolebinding snapshot-controller-nodes --clusterrole=snapshot-controller-nodes \
#     --serviceaccount=kube-system:snapshot-controller
sidecars: false

# docs/monitoring.md explains the metrics and alerts. The PodMonitor and the rules need the CRDs of the Prometheus
# Operator, and the labels by which your Prometheus selects them: with kube-prometheus-stack, {release: ITS_RELEASE}.
monitoring:
  podMonitor:
    enabled: false
    interval: 15s
    labels: {}
    annotations: {}
  rules:
    enabled: false
    # Names of alerts to leave out
    disabled: []
    # Selects the driver's series if you scrape it without the PodMonitor, such as job="loop"
    selector: ""
    labels: {}
    annotations: {}
  # A ConfigMap with the label grafana_dashboard: "1", for the sidecar of Grafana's chart
  dashboard:
    enabled: false
    # If empty, that of the release
    namespace: ""
    labels: {}
    annotations: {}

images:
  # If empty, ghcr.io/csi-identity/csi-driver-loop with the appVersion of the chart as its tag
  driver: ""
  # For the sidecars
  provisioner: registry.k8s.io/sig-storage/csi-provisioner:v6.4.1
  resizer: registry.k8s.io/sig-storage/csi-resizer:v2.3.1
  snapshotter: registry.k8s.io/sig-storage/csi-snapshotter:v8.7.1

# For a private registry: [{name: SECRET}], in the namespace of the release
imagePullSecrets: []

# Of the driver. A memory limit also counts mkfs, fsck and the page cache of copies.
resources:
  requests: {cpu: 10m, memory: 16Mi}
# Of each sidecar
sidecarResources:
  requests: {cpu: 5m, memory: 32Mi}

# For all objects of the chart. The pods get these labels too, except `app`, which selects them.
labels: {}
annotations: {}
# For the pods only
podLabels: {}
podAnnotations: {}

priorityClassName: system-node-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations:
  - operator: Exists
