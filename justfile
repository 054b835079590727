# The lints and the tests that need no root; `.ci/run` runs everything that a change must pass
check: lint scripts api test

lint:
    cargo fmt --all --check
    scripts/imports
    cargo clippy --workspace --all-targets --all-features --locked -- --deny warnings
    RUSTDOCFLAGS="--deny warnings" cargo doc --workspace --all-features --no-deps --locked
    cargo deny --locked check licenses bans sources

# The combinations of features that `lint` leaves out. Each one checks the dependencies again.
lint-features:
    cargo clippy --workspace --all-targets --locked -- --deny warnings
    cargo clippy --package csi-identity --no-default-features --locked -- --deny warnings
    cargo clippy --package csi-controllers --no-default-features --features k8s-openapi/v1_37 --locked -- --deny warnings

tools := "scripts/book/run scripts/cli-reference scripts/imports scripts/repeat-tests"
commands := "interop/run interop/bench interop/controllers/compare interop/controllers/restarts interop/controllers/run interop/disks/run interop/kernels interop/node_sidecars/compare interop/platforms/arm64 interop/platforms/nomad interop/upstream/run"

# The scripts, and the tests of the release script; pyright needs the packages of interop/requirements.txt
scripts:
    shellcheck deploy/check-switch deploy/helm-keep-mounts deploy/loop-disk deploy/loop-volume
    ruff check --config interop/pyproject.toml {{tools}}
    ruff check interop {{commands}}
    pyright --project interop
    pyright --project interop {{tools}} {{commands}}
    ruff check --config interop/pyproject.toml crates/csi-volumes/examples/cloud/backend.py
    pyright crates/csi-volumes/examples/cloud/backend.py
    ruff check scripts/release
    pyright scripts/release/run scripts/release/rehearse scripts/release/*.py
    python3 scripts/release/test_release.py
    cd interop && python3 -m pytest --quiet controllers/comparison harness node_sidecars upstream

# Lists the new releases, flags and RPCs of the sidecars, Kubernetes and CSI that we lack; needs Go
upstream *OPTIONS:
    interop/upstream/run {{OPTIONS}}

# The documented API of the newest release has to stay, except for scripts/api-breaks.txt
api:
    scripts/api

# The tests of the README's command, in the build that `more-tests`, `kernels` and `interop` use too
test *OPTIONS:
    cargo test --workspace --features virtual-machine --locked {{OPTIONS}}

# Repeats the README's tests beside busy processes, to find a test that fails by chance
[positional-arguments]
repeat-tests *OPTIONS:
    scripts/repeat-tests "$@"

# What `cargo test --workspace` leaves out: the tests that need root or another tool
more-tests:
    scripts/more-tests

# Checks that the tests notice a broken guard; takes hours, so choose a part with `just mutants --file PATH`
[positional-arguments]
mutants *OPTIONS:
    scripts/mutants "$@"

# The tests of csi-node and csi-driver-loop on Debian's kernels 6.1 and 6.12, under QEMU
[positional-arguments]
kernels *OPTIONS:
    interop/kernels "$@"

# Other people's clients against ours, in the languages that are installed; one test with `just interop NAME`
[positional-arguments]
interop *OPTIONS:
    interop/run "$@"

# csi-driver-loop with late, failed and replaced disks, as root; the randomized test with `just disks --seeds 1-200`
[positional-arguments]
disks *OPTIONS:
    interop/disks/run "$@"

# A real Kubernetes cluster on this machine, as root; `just cluster --help` lists the parts
[positional-arguments]
cluster *OPTIONS:
    interop/cluster/run "$@"

# A platform other than this machine's: arm64 or nomad; as root
[positional-arguments]
platform NAME *OPTIONS:
    name=$1; shift; "interop/platforms/$name" "$@"

# Checks from Linux that the CLI compiles for macOS
macos:
    scripts/macos

# Measures the agent; writes its section of docs/reference/benchmarks.md with `just bench --write`
bench *OPTIONS:
    interop/bench {{OPTIONS}}

# Random connections through the :authority repair, for as many cases as you have time
fuzz CASES="1000000":
    PROPTEST_CASES={{CASES}} cargo test --release --package grpc-socket authority

# Builds the manual and the API docs as a site that works offline, in target/book/site, and checks its links
book:
    scripts/book/run

# Writes docs/reference/cli.md from `--help`
cli-reference:
    cargo build --workspace --locked
    scripts/cli-reference "${CARGO_TARGET_DIR:-target}/debug"

# Writes the static binary and the image archives to dist/, for this machine or for `just dist aarch64`
dist *ARCHITECTURE:
    deploy/dist {{ARCHITECTURE}}

# Follows RELEASING.md in a scratch clone and builds all images, as root; `just rehearse --help` lists the steps
rehearse *STEPS:
    scripts/release/rehearse {{STEPS}}
