name: Set up the release tests
description: Installs the system packages that the release build and its tests need. The runner already has Chromium.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        sudo apt-get update
        sudo apt-get install --yes --no-install-recommends \
          bubblewrap buildah busybox-static dnsmasq-base haproxy iproute2 musl-tools nginx-light podman prometheus \
          ruby systemd-container
        # The tests start their own.
        sudo systemctl stop haproxy nginx prometheus
        chromium --version
