"""Tests with other people's programs that need no cluster."""
