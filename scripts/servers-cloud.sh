#!/usr/bin/env bash
# Downloads the Kubernetes API server, its scheduler, kubectl, MinIO and SeaweedFS. Runs a command that finds them, or prints the
# folder of Kubernetes and MinIO.
#
#     scripts/servers-cloud.sh [COMMAND...]
#
# Debian does not package these servers, so they come from conda-forge, through micromamba. They are unpacked in target/servers,
# so nothing is installed. Set TENURE_KUBERNETES_BIN, TENURE_MINIO_BIN and TENURE_SEAWEEDFS_BIN to folders with other builds to skip
# the downloads.
set -euo pipefail
cd "$(dirname "$0")/.."

kubernetes=1.34.3
minio=2025.01.20.14.49.07
seaweedfs=4.18
folder=$PWD/target/servers/cloud-$kubernetes-$minio
seaweedfs_folder=$PWD/target/servers/seaweedfs-$seaweedfs

# download FOLDER VARIABLES PACKAGE...
download() {
    local prefix=$1 variables=$2
    shift 2
    [ ! -e "$prefix/complete" ] || return 0
    if ! command -v micromamba >/dev/null; then
        echo "servers-cloud.sh: micromamba was not found; install it, or set $variables" >&2
        exit 69
    fi
    rm -rf "$prefix"
    micromamba create --quiet --yes --prefix "$prefix" --channel conda-forge "$@" >&2
    touch "$prefix/complete"
}

# A concurrent run must not delete a download that is in progress.
exec 9<scripts/servers-cloud.sh
flock 9
if [ -z "${TENURE_KUBERNETES_BIN:-}" ] || [ -z "${TENURE_MINIO_BIN:-}" ]; then
    download "$folder" "TENURE_KUBERNETES_BIN and TENURE_MINIO_BIN" \
        "kubernetes-server=$kubernetes" "kubernetes-client=$kubernetes" "minio-server=$minio"
fi
if [ $# -gt 0 ] && [ -z "${TENURE_SEAWEEDFS_BIN:-}" ]; then
    download "$seaweedfs_folder" TENURE_SEAWEEDFS_BIN "seaweedfs=$seaweedfs"
fi
exec 9<&-
[ $# -gt 0 ] || exec echo "$folder/bin"
export TENURE_KUBERNETES_BIN=${TENURE_KUBERNETES_BIN:-$folder/bin} TENURE_MINIO_BIN=${TENURE_MINIO_BIN:-$folder/bin}
export TENURE_SEAWEEDFS_BIN=${TENURE_SEAWEEDFS_BIN:-$seaweedfs_folder/bin}
exec "$@"
