"""Tests of csi-driver-loop on a simulated node with real disks, mounts and loop devices."""
