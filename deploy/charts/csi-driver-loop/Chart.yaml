apiVersion: v2
name: csi-driver-loop
description: Local volumes with a size, snapshots and expansion
type: application
version: 0.1.2
appVersion: 0.1.2
home: https://github.com/csi-identity/csi-identity
