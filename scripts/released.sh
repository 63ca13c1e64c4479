#!/usr/bin/env bash
# Takes a released version from the repository's history, and prints the folder that holds the result.
#
#     scripts/released.sh list             prints the commits of the numbered versions instead, oldest first
#     scripts/released.sh source COMMIT    the source tree, in target/released/COMMIT/source
#     scripts/released.sh build COMMIT     tenure, seckill and the probes, in target/released/COMMIT/bin
#
# Both results are cached. `build` uses the features of the test build, which exist since bd52f63. It includes the
# engines for Kubernetes and S3 if the version has them.
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf 'released.sh: %s\n' "$*" >&2; }

if [ "$*" = list ]; then
    exec awk 'NF == 2 { print $1 }' released/commits.txt
fi
if [ $# != 2 ] || [[ ! $1 =~ ^(source|build)$ ]] || [[ ! $2 =~ ^[0-9a-f]{7,40}$ ]]; then
    say 'usage: scripts/released.sh list | source COMMIT | build COMMIT, where COMMIT is a hash such as bd52f63'
    exit 64
fi
action=$1
commit=$2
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
    local work=$folder/work features=tenure/full,tenure/tls-ring,tenure-cli/lab probes=(fence_probe) probe
    extract "$work"
    [ ! -d "$work/crates/tenure-kubernetes" ] || features+=,tenure-cli/kubernetes,tenure-cli/s3,tenure-testkit/s3
    say "building $commit; this happens once, and takes minutes"
    copy_dependencies "$work/target/debug"
    # No command sets a high-water mark or a rate limit, so today's probes are compiled against the released library.
    [ ! -e "$work/docs/guides/rate-limits.md" ] || probes+=(rate_probe)
    for probe in "${probes[@]}"; do
        install -D -m 644 {.,"$work"}/crates/tenure-testkit/examples/"$probe".rs
    done
    # Cargo sets these variables for a test that calls this script. Build scripts that read them would run again.
    unset OUT_DIR "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}"
    # The profile and the features are those of scripts/test.sh. Otherwise Cargo could not use the copied crates.
    cargo build --manifest-path "$work/Cargo.toml" --target-dir "$work/target" --locked --profile test --workspace \
        --no-default-features --features "$features" --bin tenure --bin seckill "${probes[@]/#/--example=}" >&2
    mkdir "$work/bin"
    cp "$work"/target/debug/{tenure,seckill,examples/*_probe} "$work/bin/"
    mv "$work/bin" "$folder/bin"
    rm -rf "$work"
}

# Tests call this script concurrently. Each result gets its final name last, so an interrupted run leaves nothing in the
# cache.
mkdir -p "$folder"
exec 9>"$folder/$action.lock"
flock 9
if [ "$action" = build ]; then
    [ -d "$folder/bin" ] || build
    echo "$folder/bin"
else
    if [ ! -d "$folder/source" ]; then
        extract "$folder/source.partial"
        mv "$folder/source.partial" "$folder/source"
    fi
    echo "$folder/source"
fi
