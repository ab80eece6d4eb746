# A tag such as v0.1.0 makes a release, tests it, and attaches its files to a draft on GitHub.
# A start by hand does the same without the draft.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    container:
      image: rust:1.100-bookworm
      # The check boots Debian 12 and 13 in namespaces of their own.
      options: --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
          # The check builds the previous release from the git history.
          fetch-depth: 0
      # The container's user does not own the checkout. git would refuse to tell the revision.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: deploy/release/build
      - run: tests/packaging/check
      - uses: actions/upload-artifact@v7
        with:
          name: release-files
          path: target/release-files
          if-no-files-found: error

  draft:
    if: github.ref_type == 'tag'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: release-files
      - run: sha256sum --check SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
