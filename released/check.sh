#!/usr/bin/env bash
# Checks that the programs in TENURE, SECKILL, FENCE_PROBE and RATE_PROBE open the data that a released version stored.
#
#     released/check.sh COMMIT [FIXTURE...]
#
# Checks all fixtures of the release by default. Prints one line per fixture, and exits with status 1 if any check
# fails.
here=$(cd "$(dirname "$0")" && pwd) && . "$here/stores.sh" || exit 1

commit=${1-}
data=$here/$commit/data
if [ ! -d "$data" ]; then
    echo "usage: check.sh COMMIT [FIXTURE...], where COMMIT names a folder in $here" >&2
    exit 64
fi
shift

# Prints the values that make.sh recorded for this fixture under a name.
recorded() { sed -n "s/^$fixture $1 //p" "$data"/*recorded; }

# Runs a command that must exit with the given status, and stores its standard output in `out`.
expect_status() { # STATUS COMMAND...
    local status reason
    out=$(timeout 60 "${@:2}" </dev/null 2>"$scratch/error")
    status=$?
    reason=$(tail -n 1 "$scratch/error")
    [ $status = "$1" ] || fail "${2##*/} ${*:3} exited with status $status instead of $1: ${reason:-$out}"
}

# Whether the locks that were never released are still held after the restore.
locks_survive() {
    case $fixture in
        sqlite | postgres-session) false ;; # A lock ends with its process.
        etcd | zookeeper) true ;;           # TTLs restart when the server starts.
        *) [ "$(date +%s)" -lt $(($(sed -n 's/^made at //p' "$data/recorded") + 30 * 86400)) ] ;;
    esac
}

check_abandoned_locks() {
    local conflict=0
    if locks_survive; then conflict=75; fi
    expect_status $conflict "$TENURE" run --no-wait jobs/rebuild -- true
    if has_modes; then
        expect_status $conflict "$TENURE" run --no-wait catalogue -- true
        expect_status 0 "$TENURE" run --no-wait --shared catalogue -- true
        expect_status $conflict "$TENURE" run --no-wait --permits 2 --of 4 gpu -- true
        expect_status 0 "$TENURE" run --no-wait --permits 1 --of 4 gpu -- true
    fi
    if [ $conflict = 0 ]; then return; fi
    expect_status 0 "$TENURE" who --json jobs/rebuild
    [[ $out == *'"value":"of the release"'* ]] || fail "tenure who does not show the holder: $out"
    expect_status 0 "$TENURE" release --force --yes jobs/rebuild
    expect_status 0 "$TENURE" run --no-wait jobs/rebuild -- true
}

# Acquires a lock, whose fencing token must be greater than `token`, and stores the new one in `token`.
check_next_token() { # KEY
    expect_status 0 "$TENURE" run --engine "$url" "$1" -- sh -c 'echo "$TENURE_TOKEN"'
    [ "$out" -gt "$token" ] || fail "the fencing token $out followed $token"
    token=$out
}

check_run_records() {
    local daily=("$TENURE" run --daily-at 02:00 --tz Europe/Berlin reports/daily)
    expect_status 0 "$TENURE" run --once-per 3650d reports/nightly -- echo again
    [ -z "$out" ] || fail 'the job ran again within its period of 3650d'
    expect_status 0 "$TENURE" run --tick 2026-12-01 'reports/größe 100%' -- echo again
    [ -z "$out" ] || fail 'the job ran again for the same tick'
    expect_status 0 "$TENURE" run --tick 2026-12-02 'reports/größe 100%' -- echo next
    [ "$out" = next ] || fail 'the job did not run for the next tick'
    if [ "$commit" != 7c6409b ]; then # It has no daily jobs.
        expect_status 0 "$TENURE" who --json reports/daily
        [[ $out == *'"state":"done"'* ]] || fail "tenure who misreads the record of the daily job: $out"
    fi
    # The recorded day may be over, so only the second run must be skipped.
    expect_status 0 "${daily[@]}" $(catch_up_options) -- true
    expect_status 0 "${daily[@]}" -- echo again
    [ -z "$out" ] || fail 'the daily job ran twice'
}

# Whether the release wrote run records with an expiry. Such a release also has run records on etcd.
has_expiring_records() { [ -n "$(recorded expiring)" ]; }

check_expired_record() {
    expect_status 0 "$TENURE" run --tick 1 mail/expired -- echo again
    [ "$out" = again ] || fail 'the job did not run again after its record had expired'
}

check_kept_record() {
    expect_status 0 "$TENURE" run --tick 1 --keep-for 3650d mail/kept -- echo again
    [ -z "$out" ] || fail 'the job ran again before its record had expired'
    expect_status 0 "$TENURE" who --json mail/kept
    [[ $out == *'"state":"done"'* && $out != *keep=* ]] || fail "tenure who misreads a record with an expiry: $out"
}

check_registered_job() {
    expect_status 0 "$TENURE" jobs --json reports/leap
    [[ $out == *'"state":"registered"'*"$(recorded registered)"* ]] || fail "tenure jobs misreads a registered job: $out"
}

# The burst must return at the recorded time, give or take the minute that a command may last.
check_rate_limit() {
    local delay=$(($(recorded refilled) - $(date +%s)))
    [ $delay -gt 0 ] || delay=0
    expect_status 0 "$RATE_PROBE" "$url" 'api/größe 100%'
    ((out > delay - 60 && out < delay + 60)) || fail "the rate limit regains its burst in $out s instead of $delay s"
}

# The released tables must open before any `init`. Their routines must grant locks, unless they are outdated.
check_before_init() {
    expect_status 0 "$TENURE" who jobs/rebuild
    if ! has_outdated_routines "$data"; then
        expect_status 0 "$TENURE" run orders/41 -- true
    elif out=$(timeout 60 "$TENURE" run orders/41 -- true </dev/null 2>&1); then
        fail 'a lock was granted on outdated routines'
    else
        [[ $out == *'tenure init'* ]] || fail "the rejection of outdated routines does not name tenure init: $out"
    fi
}

check_locks() {
    local token summary='tokens increase'
    export TENURE_URL=$url
    case $fixture in postgres* | mysql)
        check_before_init
        expect_status 0 "$TENURE" init
        expect_status 0 "$TENURE" fence show -
        ;;
    esac
    # This check comes first, because a TTL that restarts with the server may be short.
    check_abandoned_locks
    token=$(recorded token)
    check_next_token orders/42
    # An expired record must be ignored even before it is pruned. The other records must survive the pruning.
    if has_expiring_records; then check_expired_record; fi
    [ "$fixture" = s3 ] || expect_status 0 "$TENURE" prune --idle 1ms
    check_next_token orders/42
    if [ "$fixture" != etcd ] || has_expiring_records; then
        check_run_records
        summary+=', completed jobs are skipped'
    fi
    if has_expiring_records; then
        check_kept_record
        summary+=', records expire'
    fi
    if [ -n "$(recorded registered)" ]; then
        check_registered_job
        summary+=', a job stays registered'
    fi
    if [ -n "$(recorded refilled)" ]; then
        check_rate_limit
        summary+=', a rate limit refills on time'
    fi
    expect_status 0 "$TENURE" run orders/43 -- true
    expect_status 0 "$TENURE" who
    if locks_survive; then summary+=', abandoned locks are still held'; else summary+=', abandoned locks are free'; fi
    echo "ok $fixture: $summary"
}

# Filters the counts out of an audit, so that new fields do not matter.
audit_counts() { grep -oE '"(orders|units_[a-z]+)":[0-9]+' | sort | tr '\n' ' '; }

check_audit() { # SALE
    expect_status 0 "$SECKILL" audit --db "$sale_database" "$1"
    [[ $out == *'"sound":true'* ]] || fail "the audit of $1 found inconsistencies: $out"
}

check_sale() {
    local sale expected buyer number state position
    for sale in tea cup; do
        check_audit $sale
        expected=$(recorded "audit $sale" | audit_counts)
        out=$(audit_counts <<<"$out")
        [ "$out" = "$expected" ] || fail "the audit of $sale changed from $expected to $out"
        expected=$(recorded "stock $sale")
        out=$(sale_request - GET "/sales/$sale/stock")
        [ "$out" = "$expected" ] || fail "the stock of $sale changed from $expected to $out"
    done
    while read -r buyer number state; do
        out=$(sale_request "$buyer" GET "/orders/$number")
        [[ $out == *"\"state\":\"$state\""* ]] || fail "the order of $buyer changed from $state to $out"
    done < <(recorded order)
    read -r number state < <(recorded 'order ann') || fail 'no order was recorded'
    out=$(sale_request ann POST /sales/tea/orders '[{"item":"oolong","quantity":2}]')
    [[ $out == *"$number"* ]] || fail "a repeated request did not return the original order: $out"
    out=$(sale_request bob POST /sales/tea/orders '[{"item":"oolong","quantity":1}]' 2)
    [[ $out == *'"state":"reserved"'* ]] || fail "a buyer who cancelled cannot order again: $out"
    # Format 1 has no events.
    position=$(recorded feed)
    out=$(sale_request - GET "/events?after=${position:=0}")
    [[ $out == *'"buyer":"bob"'*"\"next\":$((position + 1)),"* ]] || fail "the feed does not continue at $position: $out"
    check_audit tea
    echo "ok $fixture: the audit passes, orders and stock are unchanged, and new orders succeed"
}

check_stale_tokens() {
    local early writer reader
    read -r early writer reader < <(recorded tokens) || fail 'no tokens were recorded'
    expect_verdict "stale $writer" account/7 exclusive "$early"
    expect_verdict "stale $writer" account/7 exclusive $((writer - 1))
    expect_verdict "stale $writer" account/7 shared "$early"
    expect_verdict accepted account/7 exclusive "$writer"
    # A later reader has entered this resource, which makes the writer stale.
    expect_verdict "stale $reader" 'reports/größe 100%' exclusive "$writer" eu-1
    expect_verdict accepted 'reports/größe 100%' shared "$reader" eu-1
    expect_verdict mismatch 'reports/größe 100%' exclusive $((reader + 1)) us-1
}

check_fence() {
    local token
    check_stale_tokens
    if [ "$fixture" != fence-redis ]; then
        expect_status 0 "$TENURE" init "$fence_url" --only fence
        expect_status 0 "$TENURE" init "$url"
        check_stale_tokens
    fi
    token=$(recorded tokens | cut -d ' ' -f 3)
    check_next_token account/7
    expect_verdict accepted account/7 exclusive "$token"
    expect_verdict accepted 'reports/größe 100%' exclusive "$token" eu-1
    expect_verdict "stale $token" account/7 exclusive $((token - 1))
    echo "ok $fixture: stale tokens are rejected, and a new holder is accepted"
}

[ $# -gt 0 ] || set -- $(awk '$1 != "made" && !seen[$1]++ { print $1 }' "$data"/*recorded)
status=0
for fixture; do
    (
        begin
        [ -n "$(recorded '[a-z]*')" ] || fail "$commit has no such fixture"
        "open_$fixture" "$data" || fail 'the data cannot be opened'
        case $fixture in
            sale*) check_sale ;;
            fence*) check_fence ;;
            *) check_locks ;;
        esac
    ) || status=1
done
exit $status
