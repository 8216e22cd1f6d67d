# The parts of `cargo x ci --nightly`, each as a job of its own, and the packages for macOS.
name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  plan:
    runs-on: ubuntu-24.04
    outputs:
      parts: ${{ steps.list.outputs.parts }}
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - id: list
        shell: bash
        run: |
          parts=$(cargo x ci --list --nightly | sed -n 's/^part: //p' | jq --compact-output --null-input --raw-input '[inputs]')
          echo "parts=$parts" >> "$GITHUB_OUTPUT"

  part:
    name: ${{ matrix.part }}
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        part: ${{ fromJson(needs.plan.outputs.parts) }}
    steps:
      - uses: actions/checkout@v6
        with:
          # `upgrade` builds the tag of the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/setup-release
      # `.ci/run` finds the builds of the full CI in the cache.
      - uses: ./.github/actions/run-as-root
        with:
          command: .ci/run ${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failure-${{ matrix.part }}
          path: |
            /tmp/everlog-cluster-*/*/log
            ~/.cache/everlog/checkout/target/fuzz/*/crash-*
            tests/node-sim/regressions

  macos-packages:
    runs-on: macos-15
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
        with:
          cache-directories: ~/.cache/everlog
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: scripts/packaging/build.py plain
      - uses: ./.github/actions/test-platform
