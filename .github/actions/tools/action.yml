name: Tools
description: Install the versions of Rust, Go and Python that the tests are made for
runs:
  using: composite
  steps:
    - run: scripts/runner rust
      shell: bash
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with: {go-version-file: interop/go.mod, cache: false}
    # .ci/run installs its linters with pip, which must not change the system's Python.
    - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
      with: {python-version: "3.11"}
