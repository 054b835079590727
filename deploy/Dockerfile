# An image that contains only the csi-identity binary, with all commands and controllers:
#
#   docker build -f deploy/Dockerfile -t csi-identity:dev .
#
# Images that replace the two upstream node sidecars in a Helm chart:
#
#   docker build -f deploy/Dockerfile --target csi-node-driver-registrar -t csi-node-driver-registrar .
#   docker build -f deploy/Dockerfile --target livenessprobe -t livenessprobe .
#
# There are also targets for csi-provisioner, csi-attacher, csi-resizer and csi-snapshotter. These images differ only in
# their entry points.
#
# The driver for local volumes, with the version in deploy/charts/csi-driver-loop/Chart.yaml. This name is the chart's
# default:
#
#   docker build -f deploy/Dockerfile --target csi-driver-loop -t local.invalid/csi-driver-loop:VERSION .
#
# Users copy the scripts loop-disk and loop-volume from that image's /usr/bin.
#
# Each image has our license and the notices of the linked libraries in /licenses.

FROM rust:1.100-slim-bookworm@sha256:7c7d4eb4d05b7781187a327809466cfddf29753f6defdc3d19a0e291951b7a37 AS source
WORKDIR /source
COPY . .

FROM source AS driver
RUN cargo build --profile dist-loop --locked --package csi-driver-loop \
 && install -D target/dist-loop/csi-driver-loop /image/usr/bin/csi-driver-loop \
 && install deploy/loop-disk deploy/loop-volume /image/usr/bin/ \
 && scripts/notices /image/licenses "$(uname -m)-unknown-linux-gnu" --package csi-driver-loop

# Debian 13's xfsprogs makes filesystems that Linux 5.10 cannot mount, unless the driver sets `mkfs_options`.
FROM debian:bookworm-slim@sha256:abd67ffcfa541b485a3dff59865ab629aa048a6c613e639d36e7456b0b229241 AS csi-driver-loop
# The pinned image lacks the security updates that came after it.
RUN apt-get update \
 && apt-get upgrade --yes \
 && apt-get install --yes --no-install-recommends e2fsprogs mount util-linux xfsprogs \
 && rm -r /var/lib/apt/lists/*
COPY --from=driver /image/ /
ENTRYPOINT ["csi-driver-loop"]

# Below the driver's image: without BuildKit, docker builds all stages above its target.
FROM source AS build
# A static binary needs musl: glibc cannot look up host names without its shared libraries.
RUN target="$(uname -m)-unknown-linux-musl" \
 && apt-get update \
 && apt-get install --yes --no-install-recommends musl-tools \
 && rustup target add "$target" \
 && cargo build --profile dist --locked --package csi-identity-cli --target "$target" \
 && scripts/notices /image/licenses "$target" --package csi-identity-cli \
 && mkdir --mode=1777 /image/tmp \
 && cp "target/$target/dist/csi-identity" /image/ \
 && ln -s csi-identity /image/livenessprobe \
 && for name in node-driver-registrar provisioner attacher resizer snapshotter; do ln -s csi-identity "/image/csi-$name"; done

FROM scratch AS files
COPY --from=build /image/ /

FROM files AS csi-node-driver-registrar
ENTRYPOINT ["/csi-node-driver-registrar"]

FROM files AS livenessprobe
ENTRYPOINT ["/livenessprobe"]

FROM files AS csi-provisioner
ENTRYPOINT ["/csi-provisioner"]

FROM files AS csi-attacher
ENTRYPOINT ["/csi-attacher"]

FROM files AS csi-resizer
ENTRYPOINT ["/csi-resizer"]

FROM files AS csi-snapshotter
ENTRYPOINT ["/csi-snapshotter"]

FROM files AS csi-identity
ENTRYPOINT ["/csi-identity"]
