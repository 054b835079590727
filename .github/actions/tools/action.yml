name: Tools
description: Install the versions of Rust, Go, Python, Java and Node.js that the tests are made for
runs:
  using: composite
  steps:
    - run: scripts/runner rust
      shell: bash
    - uses: actions/setup-go@924ae3a1cded613372ab5595356fb5720e22ba16 # v6.5.0
      with: {go-version-file: interop/go.mod, cache: false}
    # .ci/run installs its linters with pip, which must not change the system's Python.
    - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
      with: {python-version-file: .python-version}
    - uses: actions/setup-java@d1374f8ac74474200d16ef8ecee22c7ae7a51880 # v6.3.0
      with: {distribution: temurin, java-version: "25"}
    - uses: actions/setup-node@8fccf151e3ba8038c300f83b40c8fd1e94f9c5ce # v7.2.0
      with: {node-version: "26"}
