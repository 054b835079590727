name: CI
on:
  push:
    branches: [main]
  pull_request:
  # From release.yml
  workflow_call:

permissions:
  contents: read

jobs:
  check:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v6
        # The API is compared with older commits.
        with: {fetch-depth: 0, persist-credentials: false}
      - uses: ./.github/actions/tools
      - uses: Swatinem/rust-cache@v2
      - run: deploy/runner as-root .ci/run
        # On the step, so that the logs are still uploaded
        timeout-minutes: 90
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: ci}
