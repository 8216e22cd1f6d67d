# Steps that `dist generate` copies into workflows/release.yml, before the build of each archive.
- name: Install Python
  uses: actions/setup-python@v6
  with:
    python-version-file: .python-version
- name: Install Rust
  run: rustup toolchain install 1.100 --profile minimal && rustup default 1.100
- name: Prepare the Web UI and the licence notices
  run: |
    bundle=$(scripts/packaging/build.py prepare)
    echo "EVERLOG_WEB_UI=$bundle" >> "$GITHUB_ENV"
# GCC's out-of-line atomics need glibc, so jemalloc's `configure` would find no atomics with musl.
- name: Use inline atomics in C code for ARM64
  run: echo CFLAGS_aarch64_unknown_linux_musl=-mno-outline-atomics >> "$GITHUB_ENV"
- name: Profile the server for the compiler
  if: runner.os == 'Linux'
  run: |
    sudo apt-get update
    sudo apt-get install --yes musl-tools
    profile=$(scripts/packaging/build.py train)
    echo "RUSTFLAGS=-Cprofile-use=$profile" >> "$GITHUB_ENV"
