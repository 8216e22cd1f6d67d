# Called by release.yml when the archives are built. If a job fails, nothing is published.
name: Packages

on:
  workflow_call:
    inputs:
      plan:
        description: The release plan, which dist passes to every custom job.
        required: true
        type: string

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v8
        with:
          name: cargo-dist-cache
          path: ~/.cargo/bin
      - uses: actions/download-artifact@v8
        with:
          pattern: artifacts-build-local-*
          path: target/distrib
          merge-multiple: true
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: chmod +x ~/.cargo/bin/dist
      - run: scripts/packaging/build.py packages
      # dist attaches `artifacts-*` to the release. It uploads the installer and the formula itself.
      - uses: actions/upload-artifact@v7
        with:
          name: artifacts-packages
          path: |
            target/distrib/*.cdx.json
            target/distrib/*.deb
            target/distrib/*.tgz
            target/distrib/*.whl
            target/distrib/SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: distrib
          path: target/distrib

  test:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v6
      - uses: ./.github/actions/setup
      - uses: ./.github/actions/setup-release
      - uses: actions/download-artifact@v8
        with:
          name: distrib
          path: target/distrib
      - run: tar -xf target/distrib/everlog-x86_64-unknown-linux-musl.tar.gz -C "$RUNNER_TEMP" --strip-components 1
      - uses: ./.github/actions/run-as-root
        with:
          command: tests/release/run.py --everlog="$RUNNER_TEMP/everlog" --packages=target/distrib

  test-platform:
    needs: build
    strategy:
      fail-fast: false
      matrix:
        runner: [macos-15, macos-15-intel, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
      - uses: actions/download-artifact@v8
        with:
          name: distrib
          path: target/distrib
      - uses: ./.github/actions/test-platform
