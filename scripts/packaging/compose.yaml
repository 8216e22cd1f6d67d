# Three nodes on one machine, for development: without TLS or authentication. See docs/containers.md.
name: everlog

x-node: &node
  image: localhost/everlog:0.1.0
  environment:
    EVERLOG__PEERS: >-
      [{ id = 1, peer = "node-1:7333", api = "node-1:7233" },
      { id = 2, peer = "node-2:7333", api = "node-2:7233" },
      { id = 3, peer = "node-3:7333", api = "node-3:7233" }]
    EVERLOG__BOOTSTRAP_EXPECT: "3"
    EVERLOG__DATA_DIR: /var/lib/everlog/data
    EVERLOG__INSECURE: "true"
    EVERLOG__API__LISTEN: "[::]:7233"
    EVERLOG__PEER__LISTEN: "[::]:7333"
    EVERLOG__UI__LISTEN: "[::]:8233"
  healthcheck:
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:7433/readyz"]
    interval: 2s
    start_period: 1m
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]

services:
  node-1:
    <<: *node
    command: [server, --node-id=1, --name=node-1]
    ports: ["127.0.0.1:7233:7233", "127.0.0.1:8233:8233"]
    volumes: ["node-1:/var/lib/everlog"]
  node-2:
    <<: *node
    command: [server, --node-id=2, --name=node-2]
    ports: ["127.0.0.1:7234:7233", "127.0.0.1:8234:8233"]
    volumes: ["node-2:/var/lib/everlog"]
  node-3:
    <<: *node
    command: [server, --node-id=3, --name=node-3]
    ports: ["127.0.0.1:7235:7233", "127.0.0.1:8235:8233"]
    volumes: ["node-3:/var/lib/everlog"]

volumes:
  node-1:
  node-2:
  node-3:
