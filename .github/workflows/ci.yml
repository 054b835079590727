name: CI
on:
  push:
    branches: [main]
  pull_request:

jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v4
        # The API is compared with older commits.
        with: {fetch-depth: 0}
      - uses: Swatinem/rust-cache@v2
      - run: .ci/run
