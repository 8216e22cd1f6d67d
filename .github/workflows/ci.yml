# The gate for a pull request, and the full CI, which begins with the gate, for each push to main.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  gate:
    if: github.event_name == 'pull_request'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - run: .ci/run
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failed-plans
          path: tests/node-sim/regressions

  # One job, so that the server is built once.
  full:
    if: github.event_name != 'pull_request'
    runs-on: ubuntu-24.04
    # Long enough for a run without a cache.
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/setup-release
      - uses: ./.github/actions/run-as-root
        with:
          command: .ci/run --full
      - if: failure()
        uses: actions/upload-artifact@v7
        with:
          name: failure
          path: |
            /tmp/everlog-cluster-*/*/log
            tests/node-sim/regressions

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: Swatinem/rust-cache@v2
      - run: cargo test --locked
