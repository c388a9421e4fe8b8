# Adds TLS and passwords to docker-compose.yml, for a cluster that is run with compose.env. For a new cluster, use
# `holdfast init --compose`, which needs neither file.
version: "3.4"

x-secure: &secure
  ETCD_CONFIG_FILE: /member/holdfast.yaml
  # For the health check.
  ETCDCTL_CACERT: /member/ca.crt
  # For folders from before release 0.6.0. Later ones have this setting in holdfast.yaml, which takes precedence.
  HOLDFAST_DEFAULT_SESSION_TTL: ${HOLDFAST_DEFAULT_SESSION_TTL-30s}
  # holdfast.yaml has these settings. An empty value withdraws that of docker-compose.yml or of the image.
  ETCD_NAME: ""
  ETCD_INITIAL_CLUSTER: ""
  ETCD_INITIAL_CLUSTER_STATE: ""
  ETCD_INITIAL_CLUSTER_TOKEN: ""
  ETCD_INITIAL_ADVERTISE_PEER_URLS: ""
  ETCD_ADVERTISE_CLIENT_URLS: ""
  ETCD_LISTEN_CLIENT_URLS: ""
  ETCD_LISTEN_PEER_URLS: ""

services:
  member1:
    environment: *secure
    volumes: ["../cluster/member1:/member"]
  member2:
    environment: *secure
    volumes: ["../cluster/member2:/member"]
  member3:
    environment: *secure
    volumes: ["../cluster/member3:/member"]
