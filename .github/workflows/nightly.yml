# The campaigns that take longer than a part of the full CI may.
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
    timeout-minutes: 330
    strategy:
      fail-fast: false
      matrix:
        task:
          - sim --release --seeds 10000
          - fuzz-readers 300
          - soak
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - if: matrix.task == 'soak'
        uses: ./.github/actions/setup-release
      - run: cargo x ${{ matrix.task }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ strategy.job-index }}
          path: |
            /tmp/everlog-cluster-*/*/log
            target/fuzz/*/crash-*
