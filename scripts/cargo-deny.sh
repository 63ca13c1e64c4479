#!/usr/bin/env bash
# Runs the given checks of cargo-deny, with the settings in deny.toml.
#
#     scripts/cargo-deny.sh licenses sources
#     scripts/cargo-deny.sh advisories          downloads the RustSec database from GitHub
#
# If cargo-deny is not on the path, the script installs it into the user's cache: from conda-forge if micromamba is
# available, and otherwise from source.
set -euo pipefail
cd "$(dirname "$0")/.."

if [ $# = 0 ]; then
    echo 'usage: scripts/cargo-deny.sh CHECK..., where CHECK is licenses, sources or advisories' >&2
    exit 64
fi

version=0.19.0
folder=${XDG_CACHE_HOME:-$HOME/.cache}/tenure/cargo-deny-$version
tool=$(command -v cargo-deny || echo "$folder/bin/cargo-deny")
if [ ! -x "$tool" ]; then
    echo "cargo-deny.sh: installing cargo-deny $version into $folder" >&2
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "cargo-deny=$version" >&2
    else
        cargo install cargo-deny --version "$version" --locked --debug --root "$folder"
    fi
fi
exec "$tool" --locked --workspace check "$@"
