name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  campaign:
    name: cargo x ${{ matrix.task }}
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        task:
          - ci --full
          - sim --release --seeds 10000
          - chaos
          - conformance largest
          - fuzz
          - fuzz-readers 300
          - upgrade
          - release
          - soak
    steps:
      - uses: actions/checkout@v5
        with:
          # `upgrade` builds the tag of the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - if: matrix.task == 'release' || matrix.task == 'soak'
        uses: ./.github/actions/setup-release
      - if: matrix.task != 'release'
        run: cargo x ${{ matrix.task }}
      - if: matrix.task == 'release'
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo x release
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ strategy.job-index }}
          path: |
            /tmp/everlog-cluster-*/*/log
            target/fuzz/*/crash-*
