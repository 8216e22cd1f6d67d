name: Set up
description: Installs the toolchains, restores the cache and allows user namespaces.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install 1.95 --profile minimal --component clippy,rustfmt
        rustup default 1.95
        # The full-disk tests mount a tmpfs in a user namespace. Without this they are skipped, which fails CI.
        sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
    - uses: actions/setup-node@v4
      with:
        node-version: 22
    - uses: actions/setup-go@v5
      with:
        go-version: "1.26"
        cache-dependency-path: tests/conformance/sdk/go/*.sum
    - uses: actions/setup-java@v4
      with:
        distribution: temurin
        java-version: 17
    # With micromamba, `cargo x` installs prebuilt cargo-nextest and actionlint.
    - uses: mamba-org/setup-micromamba@v2
    - uses: actions/cache@v4
      with:
        path: |
          ~/.cache/everlog
          ~/.cargo/registry
        key: ${{ github.workflow }}-${{ hashFiles('Cargo.lock') }}
        restore-keys: CI-
