# Makes images from files of this machine, because the node reaches no registry. Each begins as a folder, its root.
# shellcheck shell=bash

# add_program ROOT PROGRAM PATH: copies the program to this path of the image, with its shared libraries if it has any.
add_program() {
    local library
    # The symbols of a debug build would slow the import down.
    install -D --strip "$2" "$1$3"
    for library in $(ldd "$2" 2> /dev/null | grep --only-matching '/[^ ]*'); do
        install -D "$library" "$1$library"
    done
}

# add_shell ROOT: adds the commands of BusyBox, and /tmp.
add_shell() {
    local name
    add_program "$1" "$(command -v busybox)" /bin/busybox
    for name in $(busybox --list | grep -vx busybox); do
        ln --symbolic busybox "$1/bin/$name"
    done
    mkdir --mode 1777 "$1/tmp"
}

# import_image ROOT NAME:TAG CONFIG: gives the image to containerd, in the format of `docker save`. CONFIG is a JSON object
# with fields such as Entrypoint.
import_image() {
    local archive=$1.archive digest architecture
    mkdir "$archive"
    tar --create --file "$archive/layer.tar" --directory "$1" .
    digest=$(sha256sum "$archive/layer.tar" | cut -d ' ' -f 1)
    architecture=$(uname --machine | sed 's/x86_64/amd64/; s/aarch64/arm64/')
    jq --arg digest "sha256:$digest" --arg architecture "$architecture" '{
        os: "linux",
        architecture: $architecture,
        config: (. + {Env: ["PATH=/usr/local/bin:/bin"]}),
        rootfs: {type: "layers", diff_ids: [$digest]}
    }' <<< "$3" > "$archive/config.json"
    jq --null-input --arg name "$2" '[{Config: "config.json", RepoTags: [$name], Layers: ["layer.tar"]}]' > "$archive/manifest.json"
    tar --create --directory "$archive" manifest.json config.json layer.tar | ctr --namespace k8s.io images import -
    rm -r "$archive"
}
