name: Start Everlog
description: Installs Everlog, a Temporal-compatible server, and runs it for the remaining steps of the job.

inputs:
  version:
    description: The release to install.
    default: 0.1.0
  arguments:
    description: Options of `everlog dev`, separated by whitespace.
    default: ""

outputs:
  address:
    description: The host and port of the gRPC API.
    value: ${{ steps.start.outputs.address }}
  log:
    description: The path of the server's log.
    value: ${{ steps.start.outputs.log }}

runs:
  using: composite
  steps:
    - name: Install Everlog
      shell: bash
      env:
        REPOSITORY: ${{ github.action_repository }}
        VERSION: ${{ inputs.version }}
      run: |
        case "$RUNNER_OS $RUNNER_ARCH" in
          "Linux X64") name=everlog-x86_64-unknown-linux-musl ;;
          "Linux ARM64") name=everlog-aarch64-unknown-linux-musl ;;
          "macOS X64") name=everlog-x86_64-apple-darwin ;;
          "macOS ARM64") name=everlog-aarch64-apple-darwin ;;
          *) echo "::error::Everlog has no release for $RUNNER_OS on $RUNNER_ARCH"; exit 1 ;;
        esac
        url=${EVERLOG_DOWNLOAD_URL:-https://github.com/${REPOSITORY:?}/releases/download/v${VERSION#v}}
        cd "$(mktemp -d "$RUNNER_TEMP/everlog.XXXXXX")"
        for file in "$name.tar.gz" SHA256SUMS; do
          curl --fail --silent --show-error --location --retry 3 --remote-name "$url/$file"
        done
        grep " $name.tar.gz$" SHA256SUMS | shasum --algorithm 256 --check
        tar -xzf "$name.tar.gz"
        echo "$PWD/$name" >> "$GITHUB_PATH"

    - name: Start Everlog
      id: start
      shell: bash
      env:
        ARGUMENTS: ${{ inputs.arguments }}
      run: |
        log=$(mktemp "$RUNNER_TEMP/everlog-log.XXXXXX")
        echo "log=$log" >> "$GITHUB_OUTPUT"
        read -ra arguments <<< "${ARGUMENTS//$'\n'/ }"
        # The runner stops it at the end of the job.
        everlog dev "${arguments[@]}" > "$log" 2>&1 &
        until grep -qx ready "$log"; do
          if ! kill -0 $! 2> /dev/null || ((SECONDS > 120)); then
            cat "$log"
            echo "::error::Everlog did not become ready"
            exit 1
          fi
          sleep 0.1
        done
        cat "$log"
        # The address of a cluster follows those of its nodes.
        sed -nE 's/^(node 1 pid [0-9]+|cluster) api ([^ ]+).*/address=\2/p' "$log" | tail -n 1 >> "$GITHUB_OUTPUT"
