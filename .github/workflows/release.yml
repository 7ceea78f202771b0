# Builds all artifacts for a version tag, and attaches them to a draft release.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  full:
    uses: ./.github/workflows/full.yml

  build:
    strategy:
      matrix:
        # The binaries need at least the glibc of the system that builds them.
        runner: [ubuntu-22.04, ubuntu-22.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - run: sudo apt-get update && sudo apt-get install --yes busybox-static
      - run: rustup toolchain install 1.95 --component llvm-tools && rustup default 1.95
      - name: Build with profile-guided optimization
        run: |
          profile="target/etcd-$(dpkg --print-architecture).profdata"
          cargo build --release --locked -p oxetcd-bench
          cargo xtask train "$profile"
          cargo xtask release --profile "$profile"
          mv "$profile" target/dist/
          rm target/dist/SHA256SUMS
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.runner }}
          path: target/dist

  publish:
    needs: [test, full, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - run: helm package contrib/helm/oxetcd --destination dist
      - run: (cd dist && sha256sum -- *) >SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --notes-file CHANGELOG.md SHA256SUMS dist/*
        env:
          GH_TOKEN: ${{ github.token }}
