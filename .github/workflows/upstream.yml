# Fails when a sidecar, Kubernetes or CSI has something new. A release calls scheduled.yml, and must not fail for that.
name: Upstream
on:
  schedule:
    - cron: "43 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  upstream:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: ./.github/actions/tools
      - run: interop/upstream/run
