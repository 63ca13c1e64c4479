#!/usr/bin/env bash
# Checks that the library crates keep the public API and the features of the latest release. Needs the git history.
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf 'check-semver.sh: %s\n' "$*" >&2; }

baseline=$(scripts/released.sh list | tail -n 1)
crates=(tenure tenure-kubernetes tenure-raw tenure-testkit tenure-seckill)
features=tenure/full,tenure/s3,tenure/tls-ring,tenure-kubernetes/earliest-api,tenure-kubernetes/tls-ring,tenure-testkit/s3
# This version reads rustdoc's JSON format 61, which Rust 1.100 writes.
tool_version=0.51.0
tool_folder=${XDG_CACHE_HOME:-$HOME/.cache}/tenure/cargo-semver-checks-$tool_version
tool=$tool_folder/bin/cargo-semver-checks
work=$PWD/target/semver

# The tool runs once a night, so optimizing it would cost more time than it saves. An interrupted build continues.
install_tool() {
    [ ! -x "$tool" ] || return 0
    say "installing cargo-semver-checks $tool_version into $tool_folder"
    cargo install cargo-semver-checks --version "$tool_version" --locked --debug \
        --config 'profile.dev.debug=false' --config 'profile.dev.package."*".opt-level=0' \
        --root "$tool_folder" --target-dir "$tool_folder/build"
    rm -rf "$tool_folder/build"
}

# Writes the API of each crate, and the list of all features, to a folder. The tool could run rustdoc by itself, but it
# would ignore Cargo.lock and compile all dependencies once per crate and version.
describe() { # SOURCE-TREE DESTINATION
    local manifest=(--manifest-path "$1/Cargo.toml" --locked)
    local packages=("${crates[@]/#/--package=}")
    # Both trees share the compiled dependencies. Their own crates have the same file names, and must be removed in
    # between.
    cargo clean --quiet "${manifest[@]}" --target-dir "$work/build" "${packages[@]}"
    rm -rf "$work/build/doc" "$2"
    RUSTC_BOOTSTRAP=1 \
        RUSTDOCFLAGS='-Zunstable-options --output-format=json --document-private-items --document-hidden-items --cap-lints=allow' \
        cargo doc "${manifest[@]}" --target-dir "$work/build" "${packages[@]}" --lib --no-deps \
        --no-default-features --features "$features"
    mv "$work/build/doc" "$2"
    cargo metadata "${manifest[@]}" --no-deps --format-version 1 | list_features | sort >"$2/features"
}

# Reads Cargo's metadata. Prints each public feature, and each public feature that it enables.
list_features() {
    python3 -c '
import json, sys
for package in json.load(sys.stdin)["packages"]:
    public = {name for name in package["features"] if not name.startswith("_")}
    for name in public:
        print(package["name"] + "/" + name)
        for enabled in public.intersection(package["features"][name]):
            print(package["name"] + "/" + name, "enables", enabled)
'
}

# Compares two versions of a crate. The only change that is allowed is that an item becomes hidden: programs can still
# use it, which the test kit's tests/it/hidden_items.rs checks. The tool reads no lint settings when it is given JSON
# files.
compare() { # RELEASED-JSON CURRENT-JSON
    local report failed
    # The rules for a patch release also reject a new #[must_use] or #[deprecated], which breaks builds that deny
    # warnings.
    report=$("$tool" semver-checks --color never --release-type patch --baseline-rustdoc "$1" --current-rustdoc "$2" 2>&1) && return
    failed=$(sed -n 's/^--- failure \([a-z0-9_]*\): .*/\1/p' <<<"$report")
    if grep -q 'Summary semver requires' <<<"$report" && ! grep -qv '_now_doc_hidden$' <<<"$failed"; then
        return 0
    fi
    printf '%s\n' "$report" >&2
    return 1
}

# The release's description depends only on the compiler and on this script. Its list of features is written last.
released=$work/$baseline-$(rustc --version | cat - scripts/check-semver.sh | cksum | cut -d ' ' -f 1)
[ -s "$released/features" ] || describe "$(scripts/released.sh source "$baseline")" "$released"
describe "$PWD" "$work/current"
install_tool

status=0
for crate in "${crates[@]}"; do
    say "checking $crate against $baseline"
    compare "$released/${crate//-/_}.json" "$work/current/${crate//-/_}.json" || status=1
done
python3 scripts/check-new-types.py "$work/current/tenure.json" "$released/tenure.json" || status=1
missing=$(comm -23 "$released/features" "$work/current/features")
if [ -n "$missing" ]; then
    say "these features of $baseline are missing, and must be restored:"$'\n'"$missing"
    status=1
fi
exit $status
