#!/bin/sh
# Runs `everlog server`, `everlog restore` or `everlog cluster recover` with the options of this pod's node.
#
# It never bootstraps or restores automatically: a pod cannot tell a new cluster from one that has lost its volumes.
set -eu

if [ "$1" = server ] && [ -e /etc/everlog/maintenance ]; then
    echo "the server is not started, because the value \`maintenance\` is set" >&2
    trap 'exit 0' TERM
    sleep 2147483647 &
    wait
    exit
fi

if [ "$REQUIRE_ZONE" = true ] && [ -z "$ZONE" ]; then
    echo "\`requireZones\` is set, but the pod has no label topology.kubernetes.io/zone; it needs Kubernetes 1.35" >&2
    exit 1
fi

# The first three pods are the initial members. All others join them.
peers="" join=""
for id in 1 2 3; do
    host="${POD%-*}-$((id - 1)).$PEER_DOMAIN"
    peers="$peers{ id = $id, peer = '$host:7333', api = '$host:7233' },"
    join="$join$host:7333,"
done

set -- "$@" --config /etc/everlog/everlog.toml --name "$POD" --zone "$ZONE"
ordinal=${POD##*-}
if [ "$ordinal" -lt 3 ]; then
    exec everlog "$@" --node-id $((ordinal + 1)) --set "peers=[$peers]"
fi
exec everlog "$@" --join "${join%,}" \
    --set "peer.advertise=$POD.$PEER_DOMAIN:7333" --set "api.advertise=$POD.$PEER_DOMAIN:7233"
