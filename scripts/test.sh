#!/usr/bin/env bash
# Installs what the tests need, and runs the quick tests. `cargo xtask nightly` runs the others. A skipped test fails
# the run.
#
#     scripts/test.sh [--lints] [WORD...]
#
# WORD selects the tests whose names contain it, and `--lints` adds the linters. Missing packages are installed with
# apt-get, as root or through sudo. If that is impossible, the script lists them and exits.
set -euo pipefail
cd "$(dirname "$0")/.."

say() { printf 'test.sh: %s\n' "$*" >&2; }

find_cargo() {
    command -v cargo >/dev/null 2>&1 && return
    PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    if ! command -v cargo >/dev/null 2>&1; then
        say "cargo was not found; install Rust 1.100 or later first"
        return 1
    fi
}

check_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 15))' 2>/dev/null && return
    say "python3 must be version 3.15 or later, but reports: $(python3 --version 2>&1)"
    return 1
}

# The tests of the command and of the servers read /proc, and start Debian's builds of the servers.
explain_other_tests() {
    cat >&2 <<'END'
test.sh: on Linux, plain `cargo test` runs the tests that need no server. These also run on macOS and Windows:
    cargo test -p tenure --no-default-features --features daily --test it
test.sh: the others need Linux and the servers. With Docker, this runs all of them in Debian:
    docker run --rm --privileged --init --shm-size 8g -v "$PWD:/clone:ro" python:3.15-bookworm \
        sh -c 'curl -sSf https://sh.rustup.rs | sh -s -- -y && cp -R /clone /tenure && /tenure/scripts/test.sh'
END
    exit 1
}

[ "$(uname -s)" = Linux ] || explain_other_tests
find_cargo
check_python
# The runner installs the packages while it builds. That is too late for the C compiler, or if sudo needs a password.
if [ "$(id -u)" != 0 ] || ! command -v cc >/dev/null 2>&1 || ! command -v apt-get >/dev/null 2>&1; then
    scripts/packages.sh quick || explain_other_tests
fi

task=test
if [ "${1:-}" = --lints ]; then
    task=ci
    shift
fi
exec cargo xtask "$task" "$@" </dev/null
