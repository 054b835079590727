name: Logs
description: Upload what failed tests have left in target/interop/runs
inputs:
  name:
    description: Different for each job of a run
    required: true
runs:
  using: composite
  steps:
    - run: scripts/runner pack-logs "$RUNNER_TEMP/logs.tar.gz"
      shell: bash
    - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
      with:
        name: logs-${{ inputs.name }}-attempt-${{ github.run_attempt }}
        path: ${{ runner.temp }}/logs.tar.gz
        if-no-files-found: ignore
