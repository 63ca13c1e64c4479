#!/usr/bin/env bash
# Runs a command whose Cargo builds select the POSIX backend, which macOS uses.
#
#     scripts/posix.sh cargo test --package tenure-cli --test it
#
# RUSTFLAGS would rebuild every dependency. This script is therefore also a wrapper of rustc, which Cargo applies only
# to the workspace's crates. The programs go to target/posix, so that they do not replace the ordinary ones.
set -euo pipefail
if [ "${1##*/}" = rustc ]; then
    exec "$@" --cfg tenure_posix
fi
root=$(cd "$(dirname "$0")/.." && pwd)
export RUSTC_WORKSPACE_WRAPPER=$root/scripts/posix.sh
export CARGO_BUILD_BUILD_DIR=$root/target CARGO_TARGET_DIR=$root/target/posix
# Like launchd, tini reaps orphans immediately. A container's first process might not.
exec tini -s -g -- "$@"
