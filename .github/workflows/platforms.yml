# The supported platforms that .ci/run does not test
name: Platforms
on:
  push:
    branches: [main]
  pull_request:
  # From release.yml
  workflow_call:

permissions:
  contents: read

# A push to a pull request cancels its older run. Every other run has a group of its own.
concurrency:
  group: platforms-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - run: scripts/runner rust
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: cargo build --locked
      - run: scripts/smoke-test

  nomad:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: ./.github/actions/tools
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {init-shell: none}
      - run: scripts/runner install busybox-static e2fsprogs xfsprogs iproute2
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: scripts/runner as-root interop/platforms/nomad
        timeout-minutes: 60
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: nomad}

  arm64:
    runs-on: ubuntu-24.04-arm
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: ./.github/actions/tools
      - run: scripts/runner install musl-tools
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: scripts/runner as-root interop/platforms/arm64
        timeout-minutes: 60
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: arm64}

  # The arm64 runner has pages of 4 KiB. The emulator also tests pages of 64 KiB.
  arm64-emulated:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: ./.github/actions/tools
      - run: scripts/runner install qemu-user gcc-aarch64-linux-gnu libc6-dev-arm64-cross musl
      - run: rustup target add aarch64-unknown-linux-musl
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: scripts/runner as-root interop/platforms/arm64
        timeout-minutes: 60
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: arm64-emulated}
