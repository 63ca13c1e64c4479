#!/usr/bin/env bash
# Runs Cargo for another target, in target/other-systems.
#
#     scripts/cross.sh TARGET CARGO-COMMAND [ARGUMENT...]
#
# The script uses rustup's target. If that is missing and micromamba is installed, it compiles the standard library
# from conda-forge's sources, so that it also works on a machine that reaches only package registries.
set -euo pipefail
cd "$(dirname "$0")/.."
target=$1 command=$2
shift 2

# A separate target folder: build scripts track RUSTC_BOOTSTRAP, and would run again for every other build.
options=(--locked --target "$target" --target-dir target/other-systems)
if [ -d "$(rustc --print target-libdir --target "$target")" ]; then
    :
elif command -v micromamba >/dev/null; then
    version=$(rustc --version | cut -d' ' -f2)
    sources=${XDG_CACHE_HOME:-$HOME/.cache}/tenure/rust-src-$version
    library=$sources/lib/rustlib/src/rust/library
    [ -d "$library" ] || micromamba create --quiet --yes --no-deps --prefix "$sources" --channel conda-forge "rust-src=$version"
    export RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT=$library
    options+=(-Zbuild-std=std -Zbuild-std-features=)
else
    rustup target add "$target"
fi
exec cargo "$command" "${options[@]}" "$@"
