# Everything that CI runs except other people's clients and other kernels
check: lint scripts api test

lint:
    cargo fmt --all --check
    scripts/imports
    cargo clippy --workspace --all-targets --locked -- --deny warnings
    cargo clippy --workspace --all-targets --features csi-identity-cli/kubernetes,csi-node/virtual-machine,csi-driver-loop/virtual-machine --locked -- --deny warnings
    cargo clippy --package csi-identity --no-default-features --locked -- --deny warnings
    cargo clippy --package csi-controllers --no-default-features --features k8s-openapi/v1_37 --locked -- --deny warnings
    RUSTDOCFLAGS="--deny warnings" cargo doc --workspace --no-deps --locked
    cargo deny --locked check licenses bans sources

# The Python, and the tests of the release script; pyright needs the packages of interop/requirements.txt
scripts:
    ruff check --config interop/pyproject.toml scripts/imports
    ruff check interop interop/run interop/bench interop/kernels
    pyright --project interop
    pyright --project interop scripts/imports interop/run interop/bench interop/kernels
    ruff check deploy
    pyright deploy/release deploy/test_release.py
    python3 deploy/test_release.py

# What was public in a release has to stay
api:
    scripts/api

# Tests that need root, another tool or some minutes run with `just test -- --include-ignored`
test *OPTIONS:
    cargo test --workspace --features csi-identity-cli/kubernetes --locked {{OPTIONS}}

# The tests of csi-node and csi-driver-loop on Debian's kernels 6.1 and 6.12, under QEMU
[positional-arguments]
kernels *OPTIONS:
    interop/kernels "$@"

# Other people's clients against ours, in the languages that are installed; one test with `just interop NAME`
[positional-arguments]
interop *OPTIONS:
    interop/run "$@"

# A real Kubernetes cluster on this machine, as root; `just cluster --help` lists the parts
[positional-arguments]
cluster *OPTIONS:
    interop/cluster/run "$@"

# Measures the agent; writes the first section of docs/benchmarks.md with `just bench --write`
bench *OPTIONS:
    interop/bench {{OPTIONS}}

# Random connections through the :authority repair, for as many cases as you have time
fuzz CASES="1000000":
    PROPTEST_CASES={{CASES}} cargo test --release --package grpc-socket authority

# Writes a release for this machine to dist/
dist:
    deploy/dist
