# The image for kubernetes.yaml. Build it in the root of the repository:
#
#   docker build -f crates/csi-volumes/examples/cloud/Dockerfile -t cloud:0.1.0 .

FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package csi-volumes --example cloud \
 && install -D target/release/examples/cloud /image/usr/bin/cloud \
 && scripts/notices /image/licenses "$(uname -m)-unknown-linux-gnu" --package csi-volumes --edges dev

# Debian 13's xfsprogs makes filesystems that Linux 5.10 cannot mount, unless the driver sets `mkfs_options`.
FROM debian:bookworm-slim
# A client for a real cloud needs the CA certificates.
RUN apt-get update && apt-get install --yes --no-install-recommends ca-certificates e2fsprogs mount util-linux xfsprogs
COPY --from=build /image/ /
ENTRYPOINT ["cloud"]
