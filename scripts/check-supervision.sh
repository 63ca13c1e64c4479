#!/bin/sh
# Checks the main guarantees of `tenure run` with POSIX tools alone, so that it also runs on macOS.
#
#     scripts/check-supervision.sh PATH-OF-TENURE
set -eu
tenure=$(cd "$(dirname "$1")" && pwd)/$(basename "$1")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
export TENURE_URL="sqlite:$folder/locks.sqlite"

fail() { echo "check-supervision.sh: $*" >&2 && exit 1; }
expect() { # STATUS COMMAND...
    wanted=$1 status=0
    shift
    "$@" || status=$?
    [ "$status" = "$wanted" ] || fail "$* exited with status $status instead of $wanted"
}
until_true() {
    for _ in $(seq 600); do "$@" && return || sleep 0.1; done
    fail "timed out waiting for: $*"
}
is_gone() { ! ps -o stat= -p "$(cat "$1")" | grep -qv Z; }

echo "A suspended command keeps its lock."
"$tenure" run k -- sh -c 'echo $$ >suspended; kill -STOP $$; exit 3' &
until_true test -s suspended
sleep 1
expect 75 "$tenure" run --no-wait k -- true
kill -CONT "$(cat suspended)"
expect 3 wait $!

echo "A background job keeps the lock."
expect 0 "$tenure" run k -- sh -c '(sleep 1; : >finished) &'
test -e finished

echo "A loss stops a descendant in another process group."
"$tenure" run --ttl 3s k -- bash -c 'set -m; sleep 60 & echo $! >outside; wait' &
until_true test -s outside
"$tenure" release --force k
expect 76 wait $!
is_gone outside || fail "the descendant still runs"

echo "The command ends with tenure."
"$tenure" run k -- sh -c 'echo $$ >orphan; exec sleep 60' &
until_true test -s orphan
kill -KILL $!
expect 0 "$tenure" run --wait 60s k -- true
is_gone orphan || fail "the command still runs"

echo "An ignored signal stays ignored."
nohup "$tenure" run k -- sh -c 'echo $$ >ignoring; sleep 1; exit 4' >/dev/null 2>&1 &
until_true test -s ignoring
kill -HUP $!
expect 4 wait $!

echo "hold ends with its input, and with its output."
mkfifo input
"$tenure" hold k <input >held &
exec 3>input
until_true test -s held
exec 3>&-
expect 0 wait $!
sleep 5 | { "$tenure" hold k || echo $? >status; } | head -n 1
[ "$(cat status)" = 141 ] || fail "hold did not notice that its output was closed"
