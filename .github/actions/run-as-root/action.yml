name: Run as root
description: Runs a command with the runner's toolchains and cache, and with the right to create network namespaces.

inputs:
  command:
    description: The command line.
    required: true

runs:
  using: composite
  steps:
    - shell: bash
      run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ${{ inputs.command }}
    # The steps that save the cache and upload logs must be able to read them.
    - if: always()
      shell: bash
      run: |
        shopt -s nullglob
        sudo chown -R "$USER" ~/.cache ~/.cargo /tmp/everlog-cluster-*
