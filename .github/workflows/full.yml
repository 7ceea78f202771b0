# The checks that are too slow for every change. A stage that is skipped fails its job.
name: Full

on:
  schedule:
    - cron: "17 2 * * *"
    # Once a week, the stages of .ci/release.
    - cron: "17 8 * * 0"
  workflow_dispatch:
    inputs:
      script:
        type: choice
        options: [full, release]
  workflow_call:
    inputs:
      script:
        description: The script in .ci whose stages to run, full or release
        type: string
        default: full

env:
  SCRIPT: .ci/${{ inputs.script || (github.event.schedule == '17 8 * * 0' && 'release') || 'full' }}

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      stages: ${{ steps.list.outputs.stages }}
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - id: list
        shell: bash
        run: |
          stages=$("$SCRIPT" --help | sed -n 's/^Stages: //p' | jq -Rnce 'input | split(" ") | select(length > 0)')
          echo "stages=$stages" >>"$GITHUB_OUTPUT"

  # One job for each stage, because together they can exceed a job's limit of six hours.
  stage:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.list.outputs.stages) }}
    env:
      STAGE: ${{ matrix.stage }}
    # The machines-* stages need cgroup v1, which GitHub's own runners lack.
    runs-on: ${{ startsWith(matrix.stage, 'machines-') && vars.CGROUP_V1_RUNNER || 'ubuntu-24.04' }}
    timeout-minutes: 200
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-python@v6
      - uses: mamba-org/setup-micromamba@v3
      - run: rustup toolchain install 1.100 --component clippy && rustup default 1.100
      # Several stages install Debian packages.
      - run: sudo apt-get update
      # Network namespaces and small file systems need root.
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" "$SCRIPT" "$STAGE"
      - if: always()
        uses: actions/upload-artifact@v7
        with:
          name: results-${{ matrix.stage }}
          path: |
            target/ci/results.tsv
            target/ci/*-logs
            target/libfuzzer/failures
