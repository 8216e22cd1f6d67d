name: Set up the full CI and the release tests
description: Installs the system packages that they need beyond the gate. The runner already has Chromium.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends \
          bubblewrap buildah busybox-static dnsmasq-base haproxy iproute2 musl-tools nginx-light podman postgresql \
          prometheus ruby systemd-container
        # The tests start their own.
        sudo systemctl stop haproxy nginx postgresql prometheus
        chromium --version
