name: Release
on:
  push:
    tags: ["v*"]

permissions:
  contents: read

env:
  REGISTRY: ghcr.io/csi-identity
  # Targets of deploy/Dockerfile
  IMAGES: >-
    csi-identity csi-controllers csi-driver-loop csi-node-driver-registrar livenessprobe
    csi-provisioner csi-attacher csi-resizer csi-snapshotter

defaults:
  run:
    # With pipefail
    shell: bash

jobs:
  packages:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - name: Check that the crates and the chart have the version of the tag
        run: |
          version=${GITHUB_REF_NAME#v}
          chart=deploy/charts/csi-driver-loop
          expect() { grep -Fxq "$2" "$1" || { echo "error: expected the line '$2' in $1"; exit 1; }; }
          expect Cargo.toml "version = \"$version\""
          expect $chart/Chart.yaml "version: $version"
          expect $chart/Chart.yaml "appVersion: $version"
          expect $chart/values.yaml "  driver: $REGISTRY/csi-driver-loop:$version"
      - run: helm lint deploy/charts/csi-driver-loop
      - run: cargo publish --workspace --locked --all-features --dry-run

  cluster:
    strategy:
      matrix:
        # The first one runs the default parts.
        part: ["", storage-suite, sidecar-suite]
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
      - run: |
          sudo apt-get update
          sudo apt-get install --yes containernetworking-plugins busybox-static xfsprogs fio musl-tools
      - run: sudo --preserve-env env "PATH=$PATH" interop/cluster/run ${{ matrix.part }}

  build:
    needs: [packages, cluster]
    strategy:
      matrix:
        runner: [ubuntu-latest, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    permissions: {contents: read, packages: write}
    steps:
      - uses: actions/checkout@v4
      - run: |
          sudo apt-get update
          sudo apt-get install --yes musl-tools
          rustup target add "$(uname -m)-unknown-linux-musl"
      - run: deploy/dist
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: dist/*.tar*
      - name: Push the images of this architecture
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for image in $IMAGES; do
            docker buildx build --file deploy/Dockerfile --target "$image" --push \
              --label "org.opencontainers.image.source=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY" \
              --tag "$REGISTRY/$image:${GITHUB_REF_NAME#v}-$(uname -m)" .
          done

  publish:
    needs: build
    runs-on: ubuntu-latest
    permissions: {contents: write, packages: write}
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with: {pattern: dist-*, path: dist, merge-multiple: true}
      - name: Publish the images for both architectures
        run: |
          echo "$GH_TOKEN" | docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          for image in $IMAGES; do
            tag=$REGISTRY/$image:${GITHUB_REF_NAME#v}
            docker buildx imagetools create --tag "$tag" "$tag-x86_64" "$tag-aarch64"
          done
      - name: Publish the chart
        run: |
          echo "$GH_TOKEN" | helm registry login ghcr.io --username "$GITHUB_ACTOR" --password-stdin
          helm package deploy/charts/csi-driver-loop --destination dist
          helm push dist/*.tgz "oci://$REGISTRY/charts"
      - name: Publish the archives
        run: |
          (cd dist && sha256sum -- *.tar* *.tgz >SHA256SUMS)
          gh release view "$GITHUB_REF_NAME" || gh release create "$GITHUB_REF_NAME" --verify-tag --generate-notes
          gh release upload "$GITHUB_REF_NAME" --clobber dist/*

  # Last, because a published crate cannot be replaced.
  crates:
    needs: publish
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: cargo publish --workspace --locked
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
