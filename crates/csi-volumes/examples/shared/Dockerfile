# The image for kubernetes.yaml. Build it in the root of the repository:
#
#   docker build -f crates/csi-volumes/examples/shared/Dockerfile -t shared:0.1.0 .

FROM rust:1.100-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package csi-volumes --example shared \
 && install -D target/release/examples/shared /image/usr/bin/shared \
 && scripts/notices /image/licenses "$(uname -m)-unknown-linux-gnu" --package csi-volumes --edges dev

FROM debian:bookworm-slim
COPY --from=build /image/ /
ENTRYPOINT ["shared"]
