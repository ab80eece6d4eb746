# Runs the unprivileged and the complete tests, and builds with the oldest supported Rust version.
name: Test

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: test-${{ github.ref }}
  cancel-in-progress: true

jobs:
  unprivileged:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: cargo test --locked

  rust-version:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal
          cargo "+$version" build --locked --workspace --all-targets

  complete:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      # Warnings fail this job, and each Rust release adds some. Keep the version equal to that in release.yaml.
      image: rust:1.100-bookworm
      # The tests create network namespaces and loop devices. A container's own /dev would not show new devices.
      options: --privileged --init --volume /dev:/dev
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The tests build the released versions from the git history.
          fetch-depth: 0
      # The container's user does not own the checkout.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      # Debian 12's Go is too old to build the current Prometheus.
      - uses: actions/setup-go@v6
        with:
          go-version: stable
          cache: false
      # setup-python's builds need a newer C library than Debian 12 has.
      - uses: astral-sh/setup-uv@v7
      - run: |
          uv python install
          dirname "$(uv python find --managed-python)" >>"$GITHUB_PATH"
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: tests/run
