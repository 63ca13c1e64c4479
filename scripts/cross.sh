#!/usr/bin/env bash
# Runs Cargo for another target, in target/other-systems. A missing target is installed with rustup.
#
#     scripts/cross.sh TARGET CARGO-COMMAND [ARGUMENT...]
set -euo pipefail
cd "$(dirname "$0")/.."
target=$1 command=$2
shift 2

[ -d "$(rustc --print target-libdir --target "$target")" ] || rustup target add "$target"
exec cargo "$command" --locked --target "$target" --target-dir target/other-systems "$@"
