# Three members on one host, each with a volume of its own, reached by clients on the host at
# 127.0.0.1:2379, :22379 and :32379.
#
#   docker compose -p holdfast-trial -f deploy/docker-compose.yml up --detach
#
# The first start builds the optimized image from source, which takes long. deploy/trial starts the same members sooner,
# and docs/operate/compose.md continues from there. Where no registry can be reached, build the image on the host first:
#
#   deploy/build-static && docker build --tag holdfast target/static
#
# In this setup neither port authenticates callers, so the client ports are published on loopback
# only. Three members on one host survive the loss of a container, not of the host.
version: "3.4"

x-member: &member
  image: ${HOLDFAST_IMAGE:-holdfast}
  build:
    context: ${HOLDFAST_CONTEXT:-..}
    dockerfile: ${HOLDFAST_DOCKERFILE:-deploy/Dockerfile}
  restart: unless-stopped
  read_only: true
  tmpfs: [/tmp, /var/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # All data are in memory: three times the quota (2 GiB by default).
  mem_limit: ${HOLDFAST_MEMORY:-6g}
  logging:
    driver: json-file
    options: {max-size: 10m, max-file: "5"}
  # SIGTERM: the member hands leadership over, moves its sessions, answers what is in flight, and flushes.
  stop_grace_period: 30s
  # Healthy: it has a leader that a quorum follows, and answers a read that needs both.
  healthcheck:
    test: ["CMD", "/usr/local/bin/holdfast", "health"]
    interval: 5s
    timeout: 5s
    retries: 3
    start_period: 10s

x-cluster: &cluster
  ETCD_INITIAL_CLUSTER: member1=http://member1:2380,member2=http://member2:2380,member3=http://member3:2380
  ETCD_INITIAL_CLUSTER_TOKEN: ${HOLDFAST_TOKEN:-holdfast}
  ETCD_INITIAL_CLUSTER_STATE: new
  HOLDFAST_WAIT_FOR_FOUNDERS: ${HOLDFAST_WAIT_FOR_FOUNDERS:-}
  HOLDFAST_HOLD_VERSION: ${HOLDFAST_HOLD_VERSION:-}
  # For snapshots that pass through a pipe.
  TMPDIR: /var/tmp

services:
  member1:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member1
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member1:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${HOLDFAST_PORT1:-2379}
    ports: ["127.0.0.1:${HOLDFAST_PORT1:-2379}:2379"]
    volumes: ["member1:/var/lib/holdfast"]

  member2:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member2
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member2:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${HOLDFAST_PORT2:-22379}
    ports: ["127.0.0.1:${HOLDFAST_PORT2:-22379}:2379"]
    volumes: ["member2:/var/lib/holdfast"]

  member3:
    <<: *member
    environment:
      <<: *cluster
      ETCD_NAME: member3
      ETCD_INITIAL_ADVERTISE_PEER_URLS: http://member3:2380
      ETCD_ADVERTISE_CLIENT_URLS: http://127.0.0.1:${HOLDFAST_PORT3:-32379}
    ports: ["127.0.0.1:${HOLDFAST_PORT3:-32379}:2379"]
    volumes: ["member3:/var/lib/holdfast"]

volumes:
  member1:
  member2:
  member3:
