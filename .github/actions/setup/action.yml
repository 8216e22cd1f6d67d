name: Set up
description: Installs the toolchains, restores the cache and allows user namespaces.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        rustup toolchain install 1.100 --profile minimal --component clippy,rustfmt
        rustup default 1.100
        # The full-disk tests mount a tmpfs in a user namespace. Without this they are skipped, which fails CI.
        sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0
    - uses: actions/setup-python@v6
      with:
        python-version-file: .python-version
    - uses: actions/setup-node@v6
      with:
        node-version: 26
    - uses: actions/setup-go@v6
      with:
        go-version: "1.27"
        cache-dependency-path: tests/conformance/sdk/go/*.sum
    - uses: actions/setup-java@v5
      with:
        distribution: temurin
        java-version: 25
    # With micromamba, `cargo x` installs prebuilt cargo-nextest and actionlint.
    - uses: mamba-org/setup-micromamba@v2
    # The runner's own compiler is too old for the C23 of the fault injection.
    - shell: bash
      run: |
        micromamba create --yes --channel conda-forge --prefix ~/gcc gcc=16 gxx=16
        echo ~/gcc/bin >> "$GITHUB_PATH"
    - uses: actions/cache@v5
      with:
        path: |
          ~/.cache/everlog
          ~/.cargo/registry
        # Without the workflow's name, so that the others start from the builds of CI and save no cache of their own.
        key: CI-${{ hashFiles('Cargo.lock') }}
        restore-keys: CI-
