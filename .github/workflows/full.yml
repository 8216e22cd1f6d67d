# The parts that `cargo x ci --full` adds to the gate, each as a job of its own.
name: Full CI

on:
  push:
    branches: [main]
  workflow_dispatch:

permissions:
  contents: read

jobs:
  full:
    name: ${{ matrix.part }}
    runs-on: ubuntu-24.04
    # A part takes at most 30 minutes, after its builds.
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        part:
          - lint
          - macos
          - deny
          - slow
          - cluster-1
          - cluster-2
          - repair
          - client
          - chaos
          - kit-seeds
          - guide-seeds
          - bugs
          - fuzz
          - fuzz-readers
          - upgrade
          - power-cut
          - sim
          - node-sim-1
          - node-sim-2
          - node-sim-3
          - node-sim-4
          - regressions
          - mutants
          - cli
          - live
          - sdk
          - sdk-cluster
          - replay
          - security
          - largest-1
          - largest-2
          - largest-3
          - migration
          - ui
          - operations
          - flood
          - fields
          - package
          - documents
          - release-deployments
          - release-packages
    steps:
      - uses: actions/checkout@v5
        with:
          # `upgrade` builds the tag of the last release.
          fetch-depth: 0
      - uses: ./.github/actions/setup
      - uses: Swatinem/rust-cache@v2
        with:
          shared-key: full
          # This part builds the dependencies with both profiles.
          save-if: ${{ matrix.part == 'slow' }}
      - if: startsWith(matrix.part, 'release-') || matrix.part == 'documents' || matrix.part == 'operations'
        uses: ./.github/actions/setup-release
      - if: ${{ !startsWith(matrix.part, 'release-') && matrix.part != 'operations' }}
        run: cargo x ci ${{ matrix.part }}
      # These create network namespaces.
      - if: startsWith(matrix.part, 'release-') || matrix.part == 'operations'
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" cargo x ci ${{ matrix.part }}
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failure-${{ matrix.part }}
          path: |
            /tmp/everlog-cluster-*/*/log
            target/fuzz/*/crash-*
            tests/node-sim/regressions
