"""Runs the same seeded workload against our controllers and the upstream sidecars, and compares the results."""
