# The stages that every change must pass: see docs/internals/testing.md.
name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  gate:
    runs-on: ubuntu-24.04
    # A first run builds all libraries and the latest release.
    timeout-minutes: 120
    container:
      # .ci/run installs its tools as root on Debian.
      image: rust:1.100.1-bookworm
      # Tests kill processes whose children need a reaper, and they make namespaces.
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          # The latest release is built from its commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: git config --global --add safe.directory '*'
      # GitHub sets CI, so a stage that lacks a tool fails.
      - run: .ci/run
