#!/usr/bin/env bash
# Runs the first command of the README in a fresh clone of the last commit, on two cores, and prints its time. That
# depends on the machine, so xtask/src/first_command.rs limits what the command compiles instead.
#
# The crates are downloaded before the clock starts, so that the result does not depend on the network.
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf 'check-first-command.sh: %s\n' "$*" >&2; }

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
git clone --quiet --config advice.detachedHead=false . "$folder/clone"
cd "$folder/clone"
cargo fetch --quiet --locked
command=$(sed -n '/^```sh$/{n;p;q}' README.md)
cores=$(python3 -c 'import os; print(*sorted(os.sched_getaffinity(0))[:2], sep=",")')

# The build must find no earlier result, and the lock must not go into the user's own store.
unset CARGO_TARGET_DIR RUSTC_WRAPPER
export XDG_STATE_HOME=$folder
say "running $command"
time taskset --cpu-list "$cores" sh -c "$command" >"$folder/output"
if ! grep -xE 'held with token [0-9]+' "$folder/output"; then
    say "the program did not print its fencing token, but: $(cat "$folder/output")"
    exit 1
fi
