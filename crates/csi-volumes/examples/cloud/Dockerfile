# The image for kubernetes.yaml. Build it in the root of the repository:
#
#   docker build -f crates/csi-volumes/examples/cloud/Dockerfile -t cloud:0.1.0 .

FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package csi-volumes --example cloud

FROM debian:bookworm-slim
RUN apt-get update && apt-get install --yes --no-install-recommends e2fsprogs mount util-linux xfsprogs
COPY --from=build /source/target/release/examples/cloud /usr/bin/
ENTRYPOINT ["cloud"]
