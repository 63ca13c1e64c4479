#!/usr/bin/env bash
# Downloads the Kubernetes API server, its scheduler, kubectl and MinIO. Prints their folder, or runs a command that finds them.
#
#     scripts/servers-cloud.sh [COMMAND...]
#
# Debian does not package these servers, so they come from conda-forge, through micromamba. They are unpacked in target/servers,
# so nothing is installed. Set TENURE_KUBERNETES_BIN and TENURE_MINIO_BIN to folders with other builds to skip the download.
set -euo pipefail
cd "$(dirname "$0")/.."

kubernetes=1.34.3
minio=2025.01.20.14.49.07
folder=$PWD/target/servers/cloud-$kubernetes-$minio

# A concurrent run must not delete a download that is in progress.
exec 9<scripts/servers-cloud.sh
flock 9
if [ -z "${TENURE_KUBERNETES_BIN:-}" ] || [ -z "${TENURE_MINIO_BIN:-}" ] && [ ! -e "$folder/complete" ]; then
    if ! command -v micromamba >/dev/null; then
        echo "servers-cloud.sh: micromamba was not found; install it, or set TENURE_KUBERNETES_BIN and TENURE_MINIO_BIN" >&2
        exit 69
    fi
    rm -rf "$folder"
    micromamba create --quiet --yes --prefix "$folder" --channel conda-forge \
        "kubernetes-server=$kubernetes" "kubernetes-client=$kubernetes" "minio-server=$minio" >&2
    touch "$folder/complete"
fi
exec 9<&-
[ $# -gt 0 ] || exec echo "$folder/bin"
export TENURE_KUBERNETES_BIN=${TENURE_KUBERNETES_BIN:-$folder/bin} TENURE_MINIO_BIN=${TENURE_MINIO_BIN:-$folder/bin}
exec "$@"
