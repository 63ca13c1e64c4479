#!/usr/bin/env bash
# Prints what locks cost on each store, on servers of its own with their default settings: a commit
# waits for the disk. Takes a quarter of an hour; let nothing else run. docs/benchmarks.md is its summary.
#
#   scripts/benchmarks.sh [OPTIONS OF tenure bench]     such as --span 1s
#
# STORES names what is measured: STORES="postgres mysql" scripts/benchmarks.sh
# TENURE names the command to measure; if it is unset, the command is built first.
set -euo pipefail
cd "$(dirname "$0")/.."
stores=${STORES:-redis redlock memory sqlite postgres postgres-session mysql etcd zookeeper}
if [ -z "${TENURE:-}" ]; then
    cargo build --release --package tenure-cli
    TENURE=target/release/tenure
fi

export TENURE

bench() {
    echo "$(date +%T) $store: tenure bench $*" >&2
    scripts/with-store.sh "$store" sh -c '$TENURE init "$TENURE_URL" >&2 && $TENURE bench "$TENURE_URL" "$@" --markdown' sh "$@"
    echo
}

for store in $stores; do
    case $store in
        memory | redlock) bench --only pairs,one-key "$@" ;;
        postgres-session) bench --only pairs,one-key,hand-over "$@" ;;
        sqlite | postgres | mysql) bench --only pairs,one-key,clients,hand-over,fence "$@" ;;
        *) bench --only pairs,one-key,clients,hand-over "$@" ;;
    esac
    case $store in
        redis)
            bench --beside --only pairs,clients,hand-over "$@"
            bench --only held --runs 1 "$@"
            ;;
        postgres | mysql | etcd | zookeeper) bench --only held --runs 1 --held 1000,10000 "$@" ;;
    esac
done
