# The long searches with fresh seeds, one job for each stage of `.ci/run search`: see docs/internals/testing.md.
name: Search

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:
    inputs:
      seed:
        description: The seed that a failed search has printed. By default a fresh one.

permissions:
  contents: read

jobs:
  search:
    strategy:
      fail-fast: false
      matrix:
        stage: [lint, members, clients, simulation, crashes, faults, mutants, fuzz, platforms]
    runs-on: ubuntu-24.04
    timeout-minutes: 330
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
      - run: .ci/run search ${{ matrix.stage }}
        env:
          SEED: ${{ inputs.seed }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: ${{ matrix.stage }}
          path: |
            ~/.cache/holdfast-ci/target/logs
            ~/.cache/holdfast-ci/target/**/report.html
            ~/.cache/holdfast-ci/target/**/*.jsonl
