#!/usr/bin/env bash
# Uses each store with the programs in TENURE, SECKILL, FENCE_PROBE and RATE_PROBE, and saves it in released/COMMIT.
#
#     cargo xtask download cloud released/make.sh COMMIT [FIXTURE...]
#
# The programs must be those of COMMIT, with all engines. Only missing fixtures are created: an existing one is never
# rewritten. For a commit that is no release but introduces a format, name the fixtures that have this format.
here=$(cd "$(dirname "$0")" && pwd) && . "$here/stores.sh" || exit 1

if [ $# = 0 ] || [[ ! $1 =~ ^[0-9a-f]{7,40}$ ]]; then
    echo 'usage: make.sh COMMIT [FIXTURE...], where COMMIT is a hash such as bd52f63' >&2
    exit 64
fi
data=$here/$1/data
fixtures=("${@:2}")
[ $# -gt 1 ] || fixtures=("${all_fixtures[@]}")

run() { timeout 60 "$@" </dev/null || fail "${*:2} exited with status $?"; }

# Records a value that check.sh compares with.
record() { echo "$fixture $*" >>"$scratch/recorded"; }

# Acquires and releases a lock, and prints its fencing token.
next_token() { # OPTION... KEY
    run "$TENURE" run --engine "$url" "$@" -- sh -c 'echo "$TENURE_TOKEN"'
}

# Starts a process that holds a lock until it is killed, and adds it to `holders`.
start_holder() { # KEY OPTION...
    local tries=0
    : >"$scratch/events"
    "$TENURE" hold --engine "$url" --value 'of the release' "$@" <>"$scratch/input" >"$scratch/events" &
    holders+=($!)
    until grep -q '"event":"granted"' "$scratch/events"; do
        [ $((tries += 1)) -lt 300 ] || fail "tenure hold $* did not acquire the lock"
        sleep 0.1
    done
}

run_jobs() {
    run "$TENURE" run --engine "$url" --once-per 3650d reports/nightly -- true
    run "$TENURE" run --engine "$url" --tick 2026-12-01 'reports/größe 100%' -- true
    run "$TENURE" run --engine "$url" --daily-at 02:00 --tz Europe/Berlin $(catch_up_options) reports/daily -- true
    run "$TENURE" run --engine "$url" --tick 1 --keep-for 3650d mail/kept -- true
    run "$TENURE" run --engine "$url" --tick 1 --keep-for 1s mail/expired -- true
    record expiring records
}

# The job is due for one second in four years, so this call only registers it.
register_job() {
    run "$TENURE" run --engine "$url" --schedule '0 0 29 2 *' --tz UTC --catch-up 1s reports/leap -- false
    record registered "$("$TENURE" jobs --engine "$url" --json reports/leap | grep -o '"schedule":.*"next_due_at":"[^"]*"')"
}

use_rate_limit() {
    [ "$(run "$RATE_PROBE" "$url" 'api/größe 100%')" = 0 ] || fail 'the rate limit denied its first burst'
    record refilled $(($(date +%s) + 50 * 86400))
}

use_locks() {
    local token holders=() ttl=30d
    case $fixture in
        postgres | mysql) run "$TENURE" init "$url" >/dev/null ;;
        postgres-session) run "$TENURE" init "$url" >/dev/null && ttl=20d ;;
        zookeeper) ttl=30s ;; # The server allows at most 36 s.
    esac
    for _ in 1 2 3 4 5; do
        token=$(next_token orders/42) || fail "$token"
    done
    record token "$token"
    run_jobs
    register_job
    if has_rate_limits; then use_rate_limit; fi
    mkfifo "$scratch/input"
    start_holder jobs/rebuild --ttl $ttl
    if has_modes; then
        start_holder catalogue --ttl $ttl --shared
        start_holder gpu --ttl $ttl --permits 3 --of 4
    fi
    # The holders die without releasing, as if their machine had failed.
    kill -KILL "${holders[@]}"
    wait "${holders[@]}" 2>/dev/null
}

use_fence() {
    local early writer reader
    if [ "$fixture" != fence-redis ]; then
        run "$TENURE" init "$url" >/dev/null
        run "$TENURE" init "$fence_url" --only fence >/dev/null
    fi
    early=$(next_token account/7) || fail "$early"
    writer=$(next_token account/7) || fail "$writer"
    reader=$(next_token --shared account/7) || fail "$reader"
    expect_verdict accepted account/7 exclusive "$early"
    expect_verdict accepted account/7 exclusive "$writer"
    expect_verdict accepted 'reports/größe 100%' exclusive "$writer" eu-1
    expect_verdict accepted 'reports/größe 100%' shared "$reader" eu-1
    record tokens "$early" "$writer" "$reader"
}

# Places an order, and sets `number` to its number.
place_order() { # SALE BUYER ITEM QUANTITY
    local response tries=0
    # The units of an order that has just expired may return to the stock a moment later.
    until response=$(sale_request "$2" POST "/sales/$1/orders" "[{\"item\":\"$3\",\"quantity\":$4}]") &&
        [[ $response == *'"number"'* ]]; do
        [ $((tries += 1)) -lt 50 ] || fail "the order of $2 was rejected: $response"
        sleep 0.2
    done
    number=$(sed 's/.*"number":"\([^"]*\)".*/\1/' <<<"$response")
}

# Reports a payment, a shipment or a refund.
report() { # EVENT NUMBER
    sale_request - POST "/orders/$2/$1" >/dev/null
}

wait_for_state() { # BUYER NUMBER STATE
    local tries=0
    until [[ $(sale_request "$1" GET "/orders/$2") == *"\"state\":\"$3\""* ]]; do
        [ $((tries += 1)) -lt 300 ] || fail "the order of $1 did not become $3"
        sleep 0.1
    done
}

record_order() { # BUYER NUMBER STATE
    wait_for_state "$@"
    record order "$@"
}

create_sale() { # SALE PAYMENT-TIMEOUT-MS STOCK
    local terms='"opens_at":0,"closes_at":9999999999999,"most_per_order":3'
    sale_request - POST /sales "{\"id\":\"$1\",$terms,\"pay_within_ms\":$2,\"stock\":$3}" >/dev/null
}

sell_tea() {
    local number
    # Buyers have a hundred years to pay, so that a reserved order is still reserved when it is checked.
    create_sale tea 3155760000000 '[{"item":"oolong","quantity":10},{"item":"sencha","quantity":1}]'
    place_order tea ann oolong 2
    report payment "$number"
    record_order ann "$number" paid

    place_order tea bob oolong 3
    sale_request bob DELETE "/orders/$number" >/dev/null
    record_order bob "$number" cancelled

    place_order tea cat sencha 1
    record_order cat "$number" reserved

    place_order tea gil oolong 1
    report payment "$number"
    report shipment "$number"
    record_order gil "$number" shipped

    # Only the operator, who sends no buyer's name, can cancel a paid order.
    place_order tea hal@example.com oolong 1
    report payment "$number"
    curl -sS --max-time 30 -X DELETE "$url/orders/$number" >/dev/null
    report refund "$number"
    record_order hal@example.com "$number" refunded

    sale_request - POST /sales/tea/stock '{"item":"oolong","quantity":5}' >/dev/null
}

# There is one cup, and two seconds to pay. Two orders expire, and one of them is paid after the cup is sold.
sell_cup() {
    local number late
    create_sale cup 2000 '[{"item":"cup","quantity":1}]'
    place_order cup dan cup 1
    record_order dan "$number" expired

    place_order cup eve cup 1
    late=$number
    wait_for_state eve "$late" expired

    place_order cup fay cup 1
    report payment "$number"
    record_order fay "$number" paid

    report payment "$late"
    record_order eve "$late" refund-due
}

use_sale() {
    local sale audit
    sell_tea
    sell_cup
    for sale in tea cup; do
        record stock $sale "$(sale_request - GET /sales/$sale/stock)"
        audit=$(run "$SECKILL" audit --db "$sale_database" $sale) || fail "$audit"
        record audit $sale "$audit"
    done
    record feed "$(sale_request - GET /events | sed -n 's/.*"next":\([0-9]*\).*/\1/p')"
}

mkdir -p "$data" || exit 1
[ -e "$data/recorded" ] || echo "made at $(date +%s)" >"$data/recorded"
for fixture in "${fixtures[@]}"; do
    if grep -q "^$fixture " "$data"/*recorded; then continue; fi
    (
        begin
        "open_$fixture"
        case $fixture in
            sale*) use_sale ;;
            fence*) use_fence ;;
            *) use_locks ;;
        esac
        "save_$fixture" "$data" || fail 'the data cannot be saved'
        # The recorded values are written last, because they mark the fixture as complete.
        cp "$scratch/recorded" "$data/$fixture.recorded"
        echo "made $fixture"
    ) || exit 1
done
