#!/usr/bin/env bash
# Works under a lock: TENURE_URL=redis://localhost hold.sh KEY SECONDS
#
# `tenure hold` writes a line of JSON per event and releases when its standard input is closed. That also
# happens when this script dies, whatever killed it.
set -euo pipefail
key=$1 seconds=$2

coproc HOLD { exec tenure hold --ttl 3s -- "$key"; }
# Duplicate the descriptors, because Bash unsets the coprocess's variables when it exits.
exec {input}>&"${HOLD[1]}" {output}<&"${HOLD[0]}" {HOLD[1]}>&- {HOLD[0]}<&-
hold=$HOLD_PID

# Extracts a string field. This suffices for values without escapes; use jq for others.
field() { sed -n "s/.*\"$1\":\"\([^\"]*\)\".*/\1/p" <<<"$line"; }

token=
while read -r line <&"$output"; do
    case $(field event) in
        waiting) echo "waiting" ;;
        granted) token=$(field token); break ;;
    esac
done
[ -n "$token" ] || { wait "$hold" || code=$?; echo "not acquired: tenure exited with status ${code:-0}" >&2; exit 1; }

echo "granted with token $token"
end=$((SECONDS + seconds))
while [ "$SECONDS" -lt "$end" ]; do
    # Do one unit of work here, and pass the token with each write. Any event or end of file means that the lock is
    # lost.
    if read -r -t 0.2 line <&"$output" || [ $? -le 128 ]; then
        echo "lost" >&2
        exit 1
    fi
done

exec {input}>&-
wait "$hold"
echo "released"
