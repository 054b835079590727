# The image for kubernetes.yaml. Build it in the root of the repository:
#
#   docker build -f crates/csi-volumes/examples/shared/Dockerfile -t shared:0.1.0 .

FROM rust:1.95-slim-bookworm AS build
WORKDIR /source
COPY . .
RUN cargo build --release --locked --package csi-volumes --example shared

FROM debian:bookworm-slim
COPY --from=build /source/target/release/examples/shared /usr/bin/
ENTRYPOINT ["shared"]
