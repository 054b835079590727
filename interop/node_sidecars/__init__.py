"""The randomized comparison of our registrar and livenessprobe with the upstream sidecars."""
