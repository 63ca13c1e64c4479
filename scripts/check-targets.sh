#!/usr/bin/env bash
# Checks that the library compiles for macOS and for musl, with the given features.
#
# The script uses rustup's targets. If they are missing and micromamba is installed, it compiles their standard library
# from conda-forge's sources, so that the check also works on a machine that reaches only package registries.
set -euo pipefail
cd "$(dirname "$0")/.."
features=${1:?usage: scripts/check-targets.sh FEATURES}
targets=(aarch64-apple-darwin x86_64-unknown-linux-musl)

words=() missing=()
for target in "${targets[@]}"; do
    words+=(--target "$target")
    [ -d "$(rustc --print target-libdir --target "$target")" ] || missing+=("$target")
done
if [ ${#missing[@]} -gt 0 ] && command -v micromamba >/dev/null; then
    version=$(rustc --version | cut -d' ' -f2)
    sources=${XDG_CACHE_HOME:-$HOME/.cache}/tenure/rust-src-$version
    library=$sources/lib/rustlib/src/rust/library
    [ -d "$library" ] || micromamba create --quiet --yes --no-deps --prefix "$sources" --channel conda-forge "rust-src=$version"
    # A separate target folder: build scripts track RUSTC_BOOTSTRAP, and would run again for every other build.
    export RUSTC_BOOTSTRAP=1 __CARGO_TESTS_ONLY_SRC_ROOT=$library
    words+=(-Zbuild-std=std -Zbuild-std-features= --target-dir target/other-systems)
elif [ ${#missing[@]} -gt 0 ]; then
    rustup target add "${missing[@]}"
fi
cargo check --locked --package tenure --no-default-features --features "$features" "${words[@]}"
