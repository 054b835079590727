# RELEASING.md explains the jobs. Each can be run again after a failure.
name: Release
on:
  push:
    tags: ["v*"]
  # A rehearsal: tests and builds everything, and publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

concurrency: release-${{ github.ref }}

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  platforms:
    uses: ./.github/workflows/platforms.yml

  scheduled:
    uses: ./.github/workflows/scheduled.yml

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: scripts/release/run check
        env:
          GH_TOKEN: ${{ github.token }}

  cluster-parts:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - id: list
        run: |
          parts=$(interop/cluster/run --parts)
          echo "parts=$parts" >>"$GITHUB_OUTPUT"

  cluster:
    needs: cluster-parts
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJSON(needs.cluster-parts.outputs.parts) }}
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {fetch-depth: 0, persist-credentials: false}
      - name: Make room for the build of Kubernetes
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/tools
      # The parts `switch` and `alerts` install Helm 3 and 4 from conda-forge, and `skew` installs Kubernetes.
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {init-shell: none}
      # containerd and runc come with the runner's Docker.
      - run: >-
          scripts/runner install busybox-static containernetworking-plugins docker-registry fio
          musl-tools openssh-server procps prometheus rsync skopeo time xfsprogs zsh
      - run: scripts/runner as-root interop/cluster/run ${{ matrix.part }}
        timeout-minutes: 150
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: cluster-${{ matrix.part }}

  build:
    needs: [ci, platforms, scheduled, packages, cluster]
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: scripts/runner install musl-tools
      - run: deploy/dist
      - run: scripts/release/run build-images
      - if: github.event_name == 'push'
        run: scripts/release/run push-images
        env:
          GH_TOKEN: ${{ github.token }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: dist-${{ matrix.runner }}
          # The archives, the SBOMs, and the digests of the images
          path: |
            dist/*.tar*
            dist/*.json
          if-no-files-found: error
          # An earlier attempt may have left one.
          overwrite: true

  publish:
    needs: build
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    # With id-token, a job can sign. This job compiles nothing, so no build script of a dependency runs in it.
    permissions: {contents: write, packages: write, id-token: write}
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - uses: actions/download-artifact@37930b1c2abaa49bbe596cd826c3c89aef350131 # v7.0.0
        with: {pattern: dist-*, path: dist, merge-multiple: true}
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - run: scripts/release/run publish
        env:
          GH_TOKEN: ${{ github.token }}

  # After the rest, because a published crate cannot be replaced
  crates:
    needs: publish
    # This environment has the token, and admits only the tags v*.
    environment: crates-io
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: scripts/release/run publish-crates
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  verify:
    needs: [publish, crates]
    # Also if the crates have failed
    if: ${{ !cancelled() && needs.publish.result == 'success' }}
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - uses: sigstore/cosign-installer@6f9f17788090df1f26f669e9d70d6ae9567deba6 # v4.1.2
      - run: scripts/release/run verify
