name: Tools
description: Install the versions of Rust, Go and Python that the tests are made for
runs:
  using: composite
  steps:
    - run: deploy/runner rust
      shell: bash
    - uses: actions/setup-go@v6
      with: {go-version: "1.26", check-latest: true, cache: false}
    # .ci/run installs its linters with pip, which must not change the system's Python.
    - uses: actions/setup-python@v6
      with: {python-version: "3.11"}
