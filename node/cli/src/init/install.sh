#!/bin/sh
# Installs this node's configuration, certificates and systemd unit. Run it as root, on the node's machine.
set -eu
cd "$(dirname "$0")"
[ -x /usr/bin/everlog ] || [ -x /usr/local/bin/everlog ] || {
    echo "install everlog in /usr/bin or /usr/local/bin first" >&2
    exit 1
}
getent passwd everlog > /dev/null ||
    useradd --system --user-group --home-dir /var/lib/everlog --shell /bin/false everlog
install -d -o everlog -g everlog -m 0700 /var/lib/everlog
install -d -g everlog -m 0750 /etc/everlog /etc/everlog/api /etc/everlog/peer
for file in everlog.toml metrics.token api/* peer/*; do
    install -g everlog -m 0640 "$file" "/etc/everlog/$file"
done
# The Debian package has the same unit, and keeps it up to date.
[ -e /usr/lib/systemd/system/everlog.service ] || install -m 0644 everlog.service /etc/systemd/system/
systemctl daemon-reload
