# Builds, signs and publishes a version tag. After a failure, choose "Re-run failed jobs".
# See packaging/README.md for the repository settings that this needs.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

# Two runs for one tag could both find that a version is not published yet.
concurrency: release-${{ github.ref }}

jobs:
  test:
    uses: ./.github/workflows/ci.yml

  full:
    uses: ./.github/workflows/full.yml

  release-checks:
    uses: ./.github/workflows/full.yml
    with:
      script: release

  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    # The binaries can need a glibc as new as that of the system that builds them. This one has 2.35.
    container: docker.io/library/ubuntu:22.04
    defaults:
      run:
        shell: bash
    timeout-minutes: 120
    steps:
      # Without git, the checkout would lack the commit, whose time the build needs. The upgrade
      # matters because the release's images get their C library and bash from this container.
      - name: Install tools
        run: |
          apt-get update
          apt-get upgrade --yes
          apt-get install --yes --no-install-recommends \
            build-essential busybox-static ca-certificates cmake curl git openssl
          curl --proto =https --tlsv1.2 --fail --silent --show-error https://sh.rustup.rs |
            sh -s -- -y --no-modify-path --profile minimal --default-toolchain 1.100 --component llvm-tools
          echo "$HOME/.cargo/bin" >>"$GITHUB_PATH"
        env:
          DEBIAN_FRONTEND: noninteractive
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      # The container runs as root, but the runner's user owns the checkout.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check that the tag matches the version
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -Fx "version = \"$version\"" Cargo.toml
          grep -Fx "version: $version" contrib/helm/oxetcd/Chart.yaml
          grep -x "appVersion: .*-oxetcd.$version" contrib/helm/oxetcd/Chart.yaml
      - name: Build with profile-guided optimization
        run: |
          profile="target/etcd-$(dpkg --print-architecture).profdata"
          cargo build --release --locked -p oxetcd-bench
          cargo xtask train "$profile"
          cargo xtask release --profile "$profile"
          mv "$profile" target/dist/
          rm target/dist/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: dist-${{ matrix.runner }}
          path: target/dist
          overwrite: true

  build-site:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install tools
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" \
            --override-channels --channel conda-forge mdbook=0.5
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - run: rustup toolchain install 1.100 && rustup default 1.100
      - run: cargo xtask book
      - uses: actions/upload-pages-artifact@v5
        with:
          path: target/book/html
          retention-days: 30

  # This job publishes first, because it detects a build that differs from an earlier attempt's.
  # It can sign and push, so it uses only GitHub's own actions, and the runner's conda.
  registry:
    env:
      REGISTRY: ${{ vars.REGISTRY }}
    needs: [test, full, release-checks, build, build-site]
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: registry
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - name: Install tools
        run: |
          "$CONDA/bin/conda" create --yes --prefix "$RUNNER_TEMP/tools" \
            --override-channels --channel conda-forge crane=0.21 cosign=3.0 kubernetes-helm=4
          echo "$RUNNER_TEMP/tools/bin" >>"$GITHUB_PATH"
      - uses: actions/download-artifact@v8
        with:
          pattern: dist-*
          path: dist
          merge-multiple: true
      - name: Log in
        run: |
          : "${REGISTRY:?set this repository variable; see packaging/README.md}"
          crane auth login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
          helm registry login "$REGISTRY" --username "$GITHUB_ACTOR" --password-stdin <<<"$TOKEN"
        env:
          TOKEN: ${{ github.token }}
      - name: Push and sign the images and the chart
        id: push
        run: |
          prefix=$REGISTRY/${GITHUB_REPOSITORY,,}
          {
            echo "prefix=$prefix"
            packaging/publish images dist "$prefix"
            packaging/publish chart dist "$prefix"
          } >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.push.outputs.prefix }}/etcd
          subject-digest: ${{ steps.push.outputs.image }}
          push-to-registry: true
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.push.outputs.prefix }}/etcd
          subject-digest: ${{ steps.push.outputs.image-noshell }}
          push-to-registry: true
      - uses: actions/attest-build-provenance@v4
        with:
          subject-name: ${{ steps.push.outputs.prefix }}/charts/oxetcd
          subject-digest: ${{ steps.push.outputs.chart }}
          push-to-registry: true
      - run: packaging/publish checksums dist
      - uses: actions/attest-build-provenance@v4
        with:
          subject-checksums: dist/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: signed
          path: dist
          overwrite: true

  crates:
    needs: registry
    runs-on: ubuntu-24.04
    # The first release waits for the rate limit on new crate names.
    timeout-minutes: 360
    environment: crates-io
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - run: rustup toolchain install 1.100 && rustup default 1.100
      - run: packaging/publish crates
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}

  release:
    needs: crates
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v8
        with:
          name: signed
          path: dist
      - run: packaging/publish release dist "$GITHUB_REF_NAME"
        env:
          GH_TOKEN: ${{ github.token }}

  site:
    needs: release
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    environment: github-pages
    permissions:
      contents: read
      pages: write
      id-token: write
    steps:
      - uses: actions/checkout@v7
        with:
          persist-credentials: false
          fetch-depth: 0
      # A pre-release, or a fix for an older version, must not replace the site.
      - id: highest
        run: echo "tag=$(git tag --list 'v*' --sort=version:refname | grep -v -- - | tail -n 1)" >>"$GITHUB_OUTPUT"
      - if: steps.highest.outputs.tag == github.ref_name
        uses: actions/deploy-pages@v5
