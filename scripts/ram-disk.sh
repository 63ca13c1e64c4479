#!/usr/bin/env bash
# Runs a command with TMPDIR in /dev/shm, if that has enough space and TMPDIR is not set. A disk that is still flushing
# a build would stall the tests' servers.
#
#     scripts/ram-disk.sh COMMAND...
set -euo pipefail

# Shared servers stop only after their test program has exited, and write to their folders meanwhile.
clean_up() {
    local attempt
    for attempt in 1 2 3 4 5 6 7 8 9 10; do
        rm -rf "$folder" 2>/dev/null && return
        sleep 1
    done
    echo "ram-disk.sh: could not remove $folder in $attempt attempts" >&2
}

free=$(df --output=avail -k /dev/shm 2>/dev/null | tail -n 1) || free=0
if [ -n "${TMPDIR:-}" ] || [ "${free:-0}" -lt $((6 * 1024 * 1024)) ]; then
    exec "$@"
fi
folder=$(mktemp -d /dev/shm/tenure-tests-XXXXXX)
trap clean_up EXIT
# Databases run under dedicated accounts, which must be able to write there.
chmod 1777 "$folder"
# Tests run the programs that they build there, so the mount must allow execution.
if cp /bin/true "$folder/" && "$folder/true" 2>/dev/null; then
    export TMPDIR=$folder
fi
"$@"
