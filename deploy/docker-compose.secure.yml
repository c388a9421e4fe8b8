# Adds TLS and passwords to docker-compose.yml, from the folders of `holdfast init`: see docs/operate/compose.md.
version: "3.4"

x-secure: &secure
  ETCD_CONFIG_FILE: /member/holdfast.yaml
  # For the health check.
  ETCDCTL_CACERT: /member/ca.crt

services:
  member1:
    environment: *secure
    volumes: ["../cluster/member1:/member:ro"]
  member2:
    environment: *secure
    volumes: ["../cluster/member2:/member:ro"]
  member3:
    environment: *secure
    volumes: ["../cluster/member3:/member:ro"]
