"""Tests of the controllers on a real control plane, with a simulated storage system."""
