#!/usr/bin/env bash
# Installs the Python package in each supported way, outside the checkout, and runs tests against the installed copy.
#
#     scripts/check-python-install.sh [wheel|sdist|git]...    all three by default
#
# `cargo xtask package tools` installs what the script needs. The git URL installs the last commit.
set -euo pipefail
cd "$(dirname "$0")/.."
root=$PWD
[ $# -gt 0 ] || set -- wheel sdist git

folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
unset TENURE_COMMAND PYTHONPATH

for way in "$@"; do
    case $way in
        wheel)
            scripts/package.sh "$(uname -m)" >/dev/null
            source=$(echo "$root/target/package/$(uname -m)"/*.whl)
            ;;
        sdist)
            env -C python "$root/target/package-tools/bin/maturin" sdist --out "$folder"
            source=$(echo "$folder"/tenure-*.tar.gz)
            ;;
        git) source="git+file://$root#subdirectory=python" ;;
        *) printf 'check-python-install.sh: the argument must be wheel, sdist or git, but is %s\n' "$way" >&2 && exit 64 ;;
    esac
    venv=$folder/$way
    python3 -m venv "$venv"
    # The builds from source check which files are included, so they are not optimized. They share their dependencies.
    env -C "$folder" CARGO_TARGET_DIR="$root/target" MATURIN_PEP517_ARGS='--profile trial' \
        "$venv/bin/pip" install --quiet --no-cache-dir "$source"
    (
        cd "$folder"
        # Only the installed command may be found.
        export PATH=/usr/bin:/bin TENURE_URL=sqlite:$venv/locks.sqlite PYTHONDONTWRITEBYTECODE=1
        for tests in test_primitives.py test_fence.py; do
            "$venv/bin/python" -m unittest discover --start-directory "$root/python/tests" --pattern "$tests"
        done
        ls "$venv"/lib/python*/site-packages/tenure/py.typed >/dev/null
        grep -q pytest11 "$venv"/lib/python*/site-packages/tenure-*.dist-info/entry_points.txt
    )
    printf 'check-python-install.sh: the installation from the %s works\n' "$way"
done
