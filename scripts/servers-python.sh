#!/usr/bin/env bash
# Downloads free-threaded CPython, and prints the path of the interpreter. The result is cached.
#
#     scripts/servers-python.sh
#
# Debian does not package it, so it comes from conda-forge, through micromamba. It is unpacked in target/servers, so nothing is
# installed. Set TENURE_FREE_THREADED_PYTHON to another free-threaded interpreter to skip the download.
set -euo pipefail

say() { printf 'servers-python.sh: %s\n' "$*" >&2; }

if [ -n "${TENURE_FREE_THREADED_PYTHON:-}" ]; then
    command -v -- "$TENURE_FREE_THREADED_PYTHON" && exit
    say "TENURE_FREE_THREADED_PYTHON must name a program, but is $TENURE_FREE_THREADED_PYTHON"
    exit 69
fi

cd "$(dirname "$0")/.."
version=3.14
folder=$PWD/target/servers/python-${version}t

# A concurrent run must not delete a download that is in progress.
exec 9<scripts/servers-python.sh
flock 9
if [ ! -e "$folder/complete" ]; then
    if ! command -v micromamba >/dev/null; then
        say "micromamba was not found; install it, or set TENURE_FREE_THREADED_PYTHON to a free-threaded CPython $version"
        exit 69
    fi
    rm -rf "$folder"
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge \
        "python-freethreading=$version" >&2
    touch "$folder/complete"
fi
printf '%s\n' "$folder/bin/python$version"
