name: CI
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
  group: ci-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        # The API is compared with older commits.
        with: {fetch-depth: 0, persist-credentials: false}
      - name: Make room for the builds
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/tools
      - run: scripts/runner maven
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {init-shell: none}
      - uses: Swatinem/rust-cache@6323deb102c322ba6fcbdcafc7e3dddab59af2b6 # v2.9.2
      - run: scripts/runner as-root .ci/run
        # On the step, so that the logs are still uploaded
        timeout-minutes: 90
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: ci}

  images:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: scripts/release/run build-images
      - run: docker build --file crates/csi-volumes/examples/cloud/Dockerfile --tag cloud .
      - run: docker run --rm --user 65534 cloud --help
      - run: docker build --file crates/csi-volumes/examples/shared/Dockerfile --tag shared .
      - run: docker run --rm --user 65534 shared --help

  # .ci/run skips these tests on Ubuntu.
  kernel:
    name: Linux 6.1
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - run: scripts/runner kernel 6.1
