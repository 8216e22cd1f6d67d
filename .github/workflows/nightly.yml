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
    timeout-minutes: 180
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
    steps:
      - uses: actions/checkout@v5
      - uses: ./.github/actions/setup
      - run: cargo x ${{ matrix.task }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ strategy.job-index }}
          path: |
            /tmp/everlog-cluster-*/*/log
            target/fuzz/*/crash-*
