# Checks that are too slow for a pull request, or whose result changes without a commit
name: Scheduled
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  # From release.yml
  workflow_call:

permissions:
  contents: read

jobs:
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - run: scripts/runner rust
      - run: scripts/runner advisories

  slow:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - name: Make room for the builds
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - uses: ./.github/actions/tools
      - run: scripts/runner maven
      - uses: mamba-org/setup-micromamba@d7c9bd84e824b79d2af72a2d4196c7f4300d3476 # v3.0.0
        with: {init-shell: none}
      - run: scripts/runner as-root .ci/scheduled
        # On the step, so that the logs are still uploaded
        timeout-minutes: 300
      - if: failure()
        uses: ./.github/actions/logs
        with: {name: scheduled}

  repeat-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - run: scripts/runner rust
      - run: scripts/runner as-root scripts/repeat-tests --rounds 9 --threads 8 --threads 32 --threads 1

  rehearsal:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - uses: actions/setup-python@ece7cb06caefa5fff74198d8649806c4678c61a1 # v6.3.0
        with: {python-version-file: .python-version}
      - name: Make room for the builds
        run: sudo rm --recursive --force /usr/local/lib/android /usr/share/dotnet
      - run: scripts/runner rust
      # Helm comes with the runner.
      - run: scripts/runner install buildah crun debian-archive-keyring debootstrap musl-tools skopeo
      - run: scripts/runner as-root scripts/release/rehearse

  kernel:
    name: Linux 6.12
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - run: scripts/runner kernel 6.12

  # .ci/scheduled skips these tests on Ubuntu.
  disks:
    name: Full disks on Linux 6.1
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@d23441a48e516b6c34aea4fa41551a30e30af803 # v6.1.0
        with: {persist-credentials: false}
      - run: scripts/runner kernel 6.1 --disks --release --timeout 5400 -- disks/test_journal.py disks/test_space.py
