apiVersion: v2
name: csi-driver-loop
description: Local volumes with size limits, snapshots and expansion
type: application
version: 0.2.0
appVersion: 0.2.0
# The first version with CSIStorageCapacity in storage.k8s.io/v1
kubeVersion: ">=1.24.0-0"
home: https://github.com/csi-identity/csi-identity
