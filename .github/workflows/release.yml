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

  packages:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: deploy/runner rust
      - run: deploy/release check
        env:
          GH_TOKEN: ${{ github.token }}

  cluster:
    strategy:
      fail-fast: false
      matrix:
        # The first one runs the default parts.
        part: ["", nodes, upgrade, crashes, storage-suite, sidecar-suite]
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        with: {fetch-depth: 0, persist-credentials: false}
      - name: Make room for the build of Kubernetes
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/tools
      # containerd and runc come with the runner's Docker.
      - run: deploy/runner install containernetworking-plugins busybox-static xfsprogs fio musl-tools
      - run: deploy/runner as-root interop/cluster/run ${{ matrix.part }}
        timeout-minutes: 150
      - if: failure()
        uses: ./.github/actions/logs
        with:
          name: ${{ matrix.part || 'cluster' }}

  build:
    needs: [ci, packages, cluster]
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: deploy/runner rust
      - run: deploy/runner install musl-tools
      - run: deploy/dist
      - uses: actions/upload-artifact@v6
        with:
          name: dist-${{ matrix.runner }}
          path: dist/*.tar*
          if-no-files-found: error
          # An earlier attempt may have left one.
          overwrite: true
      - run: deploy/release build-images
      - if: github.event_name == 'push'
        run: deploy/release push-images
        env:
          GH_TOKEN: ${{ github.token }}

  publish:
    needs: build
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions: {contents: write, packages: write}
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - uses: actions/download-artifact@v7
        with: {pattern: dist-*, path: dist, merge-multiple: true}
      - run: deploy/release publish
        env:
          GH_TOKEN: ${{ github.token }}

  # After the rest, because a published crate cannot be replaced
  crates:
    needs: publish
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: deploy/runner rust
      - run: deploy/release publish-crates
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
      - uses: actions/checkout@v6
        with: {persist-credentials: false}
      - run: deploy/release verify
