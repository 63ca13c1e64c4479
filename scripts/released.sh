#!/usr/bin/env bash
# Builds tenure, seckill and the probes of a commit, with all engines, and prints the folder that holds them.
#
#     scripts/released.sh [COMMIT]
#
# By default, COMMIT is the latest release. The result is cached in target/released/COMMIT/bin.
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf 'released.sh: %s\n' "$*" >&2; }

commit=${1-$(awk 'END { print $1 }' released/commits.txt)}
if [ $# -gt 1 ] || [[ ! $commit =~ ^[0-9a-f]{7,40}$ ]]; then
    say 'usage: scripts/released.sh [COMMIT], where COMMIT is a hash such as 892f1c41'
    exit 64
fi
root=$PWD
folder=$root/target/released/$commit

extract() { # DESTINATION
    if ! git cat-file -e "$commit^{commit}"; then
        say "the git history of this checkout lacks commit $commit. Use a full clone, or run 'git fetch --unshallow'."
        exit 69
    fi
    rm -rf "$1"
    mkdir -p "$1"
    git archive "$commit" | tar -x -C "$1"
}

# Copies the compiled third-party crates of the test build, which saves most of a cold build. The target folder itself
# must not be shared: Cargo gives the workspace's crates the same file names in both trees, and would take one version
# for the other.
copy_dependencies() { # DESTINATION
    local built=${CARGO_TARGET_DIR:-$root/target}/debug
    [ -d "$built/build" ] || return 0
    mkdir -p "$1"
    (
        cd "$built"
        find build -mindepth 1 -maxdepth 1 ! -name '*tenure*' -exec cp -a --reflink=auto --parents -t "$1" {} +
    )
}

build() {
    local work=$folder/work
    local features=tenure/full,tenure/tls-ring,tenure-cli/lab,tenure-cli/kubernetes,tenure-cli/s3,tenure-testkit/s3
    extract "$work"
    say "building $commit; this happens once, and takes minutes"
    copy_dependencies "$work/target/debug"
    # Cargo sets these variables for a test that calls this script. Build scripts that read them would run again.
    unset OUT_DIR "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}"
    # The profile and the features are those of scripts/test.sh. Otherwise Cargo could not use the copied crates.
    cargo build --manifest-path "$work/Cargo.toml" --target-dir "$work/target" --locked --profile test --workspace \
        --no-default-features --features "$features" --bin={tenure,seckill} --example={fence,rate}_probe >&2
    mkdir "$work/bin"
    cp "$work"/target/debug/{tenure,seckill,examples/*_probe} "$work/bin/"
    mv "$work/bin" "$folder/bin"
    rm -rf "$work"
}

# Tests call this script concurrently. The result gets its final name last, so an interrupted run leaves nothing in the
# cache.
mkdir -p "$folder"
exec 9>"$folder/build.lock"
flock 9
[ -d "$folder/bin" ] || build
echo "$folder/bin"
