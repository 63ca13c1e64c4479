#!/usr/bin/env bash
# Runs a development tool that is written in Rust, in its pinned version.
#
#     scripts/tool.sh NAME ARGUMENT...
#
# The first use installs the tool into the user's cache: from conda-forge if micromamba is available, and otherwise
# from source.
set -euo pipefail

name=${1:-}
# These are the latest versions on conda-forge. A later one would take minutes to build.
case $name in
    cargo-deny) version=0.19.0 ;;
    mdbook) version=0.5.2 ;;
    *) echo 'usage: scripts/tool.sh cargo-deny|mdbook ARGUMENT...' >&2 && exit 64 ;;
esac

folder=${XDG_CACHE_HOME:-$HOME/.cache}/tenure/$name-$version
if [ ! -x "$folder/bin/$name" ]; then
    echo "tool.sh: installing $name $version into $folder" >&2
    if command -v micromamba >/dev/null; then
        micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$name=$version" >&2
    else
        cargo install "$name" --version "$version" --locked --debug --root "$folder"
    fi
fi
exec "$folder/bin/$name" "${@:2}"
