#!/usr/bin/env bash
# Runs the Python tests of a released version against the package of this tree and the program in TENURE.
#
#     TENURE_URL=URL released/python.sh COMMIT [PATTERN]
#
# The tests use the store at TENURE_URL, and all of them pass on Redis. PATTERN selects test modules by their file
# names.
set -euo pipefail
root=$(cd "$(dirname "$0")/.." && pwd)
archive=$root/released/${1-}/python-tests.tar.gz
if [ ! -e "$archive" ] || [ -z "${TENURE_URL-}" ]; then
    echo "usage: TENURE_URL=URL python.sh COMMIT [PATTERN], where $root/released/COMMIT has python-tests.tar.gz" >&2
    exit 64
fi

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
tar -C "$scratch" -xzf "$archive"
# The table in README.md lists the exempt tests. A renamed method is not discovered.
awk -F ' *[|] *`?|` *[|]' -v commit="$1" '$2 == commit && $3 ~ /^test_/ { print $3 }' "$root/released/README.md" |
    while read -r test; do
        sed -i "s/def $test(/def exempt_$test(/" "$scratch"/python/tests/test_*.py
    done
# CPython itself deadlocks in a child if a thread is still waiting for the GIL at a fork without hooks. The current test
# of such a fork lets its threads settle first, so the released ones get the same pause.
find "$scratch/python/tests" -name test_lifecycle.py -exec \
    sed -i 's/^\( *\)if ctypes.PyDLL(None).fork() != 0:/\1time.sleep(0.3)\n&/' {} +
# Some builds of Python lack `memfd_create`, and the one test that uses it only needs a file without a name.
sed -i 's/os.memfd_create("requests")/os.open(os.path.dirname(__file__), os.O_TMPFILE | os.O_RDWR)/' \
    "$scratch"/python/tests/test_*.py
# One test compares the package's Lua scripts with those of the library. Both must come from this tree.
ln -s "$root/crates" "$scratch/crates"
# The released tests do not expect Python's warning about a fork in a process with threads.
TENURE_COMMAND=$(command -v "${TENURE:-tenure}") PYTHONPATH=$root/python/src PYTHONDONTWRITEBYTECODE=1 \
    python3 -W error -W 'ignore:This process:DeprecationWarning' \
    -m unittest discover --start-directory "$scratch/python/tests" --pattern "${2:-test_*.py}"
