# The checks that are too slow for every change. A stage that is skipped fails its job.
name: Full

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  full:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-go@v5
        with:
          go-version: "1.26"
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install 1.95 --component clippy && rustup default 1.95
      # The release stage downloads etcd-server.
      - run: sudo apt-get update
      # Network namespaces and small file systems need root.
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" .ci/full
      - if: always()
        uses: actions/upload-artifact@v4
        with:
          name: full-results
          path: |
            target/ci/results.tsv
            target/ci/full-logs
            target/libfuzzer/failures
