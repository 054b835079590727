# Cluster tests between releases, on the oldest Kubernetes that csi-driver-loop supports and on the newest
name: Cluster
on:
  schedule:
    - cron: "43 3 * * 1"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  cluster:
    name: ${{ matrix.part }} on the ${{ matrix.kubernetes }} Kubernetes
    strategy:
      fail-fast: false
      matrix:
        part: [volumes, scenarios]
        kubernetes: [oldest, newest]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - name: Make room for the builds
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {init-shell: none}
      # containerd and runc come with the runner's Docker.
      - run: scripts/runner install busybox-static containernetworking-plugins fio musl-tools procps prometheus time xfsprogs
      # Without the flag, the command builds the version in interop/go.mod.
      - run: scripts/runner as-root interop/cluster/run ${{ matrix.part }} ${{ matrix.kubernetes == 'oldest' && '--kubernetes=1.24' || '' }}
        timeout-minutes: 150
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: cluster-${{ matrix.part }}-${{ matrix.kubernetes }}
