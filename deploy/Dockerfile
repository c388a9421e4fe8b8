# Holdfast from source, as an image that holds one static binary and an empty data directory.
#
#   docker build --file deploy/Dockerfile --tag holdfast .
#
# Where no registry can be reached, deploy/Dockerfile.binary makes the same image from a binary that
# deploy/build-static built.
#
# `.ci/run packages` checks that this is the compiler with which the release is tested.
FROM rust:1.100.1-bookworm AS build
WORKDIR /src
COPY . .
RUN deploy/build-static && mkdir -p /image && cp --recursive target/static/. /image/

FROM scratch
COPY --from=build /image/holdfast /usr/local/bin/holdfast
# Links called etcd and etcdctl, for containers that name the program to run, and for their health checks.
COPY --from=build /image/bin/ /usr/local/bin/
# A new named volume inherits the owner and mode of the image's directory at its mount point. COPY keeps the mode only
# of what is below its source, so lib/ contains the private holdfast/.
COPY --from=build --chown=65532:65532 /image/lib/ /var/lib/
# A /tmp for all users, and the names of the users.
COPY --from=build /image/system/ /
# The public authorities, for commands and discovery.
COPY --from=build /image/ca-certificates.crt /etc/ssl/certs/
USER 65532:65532
# The default location of the data, also when a configuration file replaces these variables.
WORKDIR /var/lib/holdfast
# Without any other setting: a cluster of one for clients on this host.
ENV ETCD_DATA_DIR=/var/lib/holdfast \
    ETCD_ADVERTISE_CLIENT_URLS=http://localhost:2379 \
    ETCD_LISTEN_CLIENT_URLS=http://0.0.0.0:2379 \
    ETCD_LISTEN_PEER_URLS=http://0.0.0.0:2380
# The data folders of etcd's images. A member does not start empty beside a volume that is mounted at one of them.
ENV HOLDFAST_ETCD_FOLDERS=/var/lib/etcd:/bitnami/etcd:/bitnami:/etcd-data:/default.etcd
VOLUME /var/lib/holdfast
EXPOSE 2379 2380
HEALTHCHECK --interval=10s --timeout=6s --start-period=10s CMD ["/usr/local/bin/holdfast", "health"]
ENTRYPOINT ["/usr/local/bin/holdfast"]
