# Sourced by make.sh and check.sh. Restores and saves the data of each store. The test kit's launcher runs the
# servers. Cargo builds it, unless TENURE_LAUNCHER names it.
#
# Each fixture runs in a subshell in which `fixture` is its name:
#
#     begin                  creates the temporary folder `scratch`, and arranges the cleanup
#     open_FIXTURE [DATA]    starts the store, either empty or restored from the folder DATA, and sets `url`
#     save_FIXTURE DATA      saves the store's content in the folder DATA

set -uo pipefail
TENURE=${TENURE:-tenure}
SECKILL=${SECKILL:-seckill}
FENCE_PROBE=${FENCE_PROBE:-fence_probe}
RATE_PROBE=${RATE_PROBE:-rate_probe}
unset TENURE_URL TENURE_URL_FILE "${!SECKILL_@}"
# Debian installs PostgreSQL's programs outside the default path.
PATH=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1):$PATH

all_fixtures=(
    sqlite redis postgres postgres-session mysql etcd zookeeper kubernetes s3
    sale sale-postgres sale-mysql
    fence-sqlite fence-redis fence-postgres fence-mysql
)

fail() {
    echo "FAILED $fixture: $*"
    exit 1
}

# Whether the engine has shared locks and permits.
has_modes() { [[ ! $fixture =~ ^(postgres-session|kubernetes|s3)$ ]]; }

has_rate_limits() { [[ $fixture =~ ^(sqlite|redis|postgres|postgres-session|mysql)$ ]]; }

# Prints the options with which the daily job runs for a time that has passed. This Redis has started since then, and
# has no append-only file, so it may have lost the record of that run. Only a job that allows retries catches up there.
catch_up_options() { [ "$fixture" != redis ] || echo --retry-failed; }

begin() {
    scratch=$(mktemp -d)
    pids=()
    seed=$scratch/seed # A server starts with a copy of this folder.
    mkdir "$seed"
    trap 'stop_servers; rm -rf "$scratch"' EXIT
    trap 'exit 1' HUP INT TERM
}

stop_servers() {
    local pid tries=0
    # A server may need an earlier one to shut down, as the sale needs its database.
    for pid in $(printf '%s\n' "${pids[@]}" | tac); do
        kill "$pid"
        while kill -0 "$pid" && [ $((tries += 1)) -lt 100 ]; do sleep 0.1; done
        ! kill -0 "$pid" || kill -KILL "$pid"
    done
    pids=()
} 2>/dev/null

# Sets `port` to an unused port for the sale.
find_port() {
    for port in $(shuf -i 18000-19999); do
        grep -qsE "$(printf ':%04X ' "$port")" /proc/net/tcp /proc/net/tcp6 || return 0
    done
    fail 'no port from 18000 to 19999 is free'
}

require() { # PROGRAM-OR-FILE PACKAGE
    command -v "$1" >/dev/null || [ -e "$1" ] || fail "$1 was not found: install $2"
}

# Repeats a probe until it succeeds. Fails if the server that was started last exits first.
wait_until_ready() { # COMMAND...
    local deadline=$((SECONDS + 90))
    until timeout 10 "$@" >/dev/null 2>&1; do
        if ! kill -0 "${pids[-1]}" 2>/dev/null || [ $SECONDS -ge $deadline ]; then
            fail "the server did not start: $(tail -n 1 "$scratch/log")"
        fi
        sleep 0.2
    done
}

# Starts a store. Sets `url`, and the `port`, `server_pid` and `server_folder` of its first server.
launch() { # KIND
    local launcher=(env -C "$here" cargo xtask store)
    [ -z "${TENURE_LAUNCHER-}" ] || launcher=("$TENURE_LAUNCHER")
    # The command reports its variables, and then waits until this shell exits or stops the launcher.
    local report='echo "$TENURE_URL $TENURE_SERVER_PORT $TENURE_SERVER_PID $TENURE_SERVER_FOLDER"'
    [ "$1" != s3 ] || report+='; echo "$AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY"'
    coproc STORE { PORT=0 TENURE_SERVER_SEED=$seed exec "${launcher[@]}" "$1" sh -c "$report; read -r line"; }
    pids+=($!)
    read -r url port server_pid server_folder <&"${STORE[0]}" || fail 'the store did not start'
}

pack() { # DATA PATTERN [FOLDER]
    (cd "${3-$scratch}" && tar --owner=0 --group=0 --numeric-owner --sparse -cf - $2) | gzip -9n >"$1/$fixture.tar.gz"
}

# Pauses the server meanwhile, so that its files do not change.
pack_server() { # DATA PATTERN
    kill -STOP "$server_pid" && pack "$1" "$2" "$server_folder" && kill -CONT "$server_pid"
}

unpack() { # DATA [FOLDER]
    tar -C "${2-$scratch}" -xzf "$1/$fixture.tar.gz" || fail 'the data cannot be unpacked'
}

open_sqlite() {
    [ -z "${1-}" ] || unpack "$1"
    url=sqlite:$scratch/locks.sqlite
}

# The pattern includes the folder of client files, from which other clients detect that a holder has died.
save_sqlite() { pack "$1" '*.sqlite*'; }

open_redis() {
    [ -z "${1-}" ] || gzip -dc "$1/$fixture.rdb.gz" >"$seed/dump.rdb"
    launch redis
    url=redis://127.0.0.1:$port # With the default settings, the first lease waits for the new server.
}

save_redis() {
    redis-cli -h 127.0.0.1 -p "$port" save >/dev/null && gzip -9nc "$server_folder/dump.rdb" >"$1/$fixture.rdb.gz"
}

open_postgres() {
    launch postgres
    login=(-h 127.0.0.1 -p "$port" -U postgres -w)
    createdb "${login[@]}" shop || fail 'the database cannot be created'
    if [ -n "${1-}" ]; then
        gzip -dc "$1/$fixture.sql.gz" | psql -qX -v ON_ERROR_STOP=1 "${login[@]}" shop >/dev/null || fail 'the dump cannot be restored'
    fi
    url=postgres://postgres@127.0.0.1:$port/shop
}

# Older versions of psql do not know \restrict.
save_postgres() { pg_dump "${login[@]}" shop | grep -vE '^\\(un)?restrict ' | gzip -9n >"$1/$fixture.sql.gz"; }

open_postgres-session() { open_postgres "$@" && url="$url?hold=session"; }

save_postgres-session() { save_postgres "$@"; }

open_mysql() {
    launch mysql
    login=(--no-defaults --protocol=tcp -h 127.0.0.1 -P "$port" -u root)
    mariadb "${login[@]}" -e 'create database shop' || fail 'the database cannot be created'
    if [ -n "${1-}" ]; then
        gzip -dc "$1/$fixture.sql.gz" | mariadb "${login[@]}" shop || fail 'the dump cannot be restored'
    fi
    url=mysql://root@127.0.0.1:$port/shop
}

save_mysql() {
    mariadb-dump "${login[@]}" --single-transaction --routines --skip-dump-date shop | gzip -9n >"$1/$fixture.sql.gz"
}

# Whether a dump has SQL routines below the revisions of 0.1.7, on which no lock is granted until `tenure init` has run.
has_outdated_routines() { # DATA
    local revision required=14
    [[ $fixture != *mysql ]] || required=13
    # The first routines have no revision.
    revision=$(gzip -dc "$1/$fixture.sql.gz" | sed -n 's/.*tenure revision \([0-9]\+\).*/\1/p' | sort -n | head -n 1)
    [ "${revision:-0}" -lt $required ]
}

restore_etcd() { # [DATA]
    require etcdctl etcd-client
    export ETCDCTL_API=3
    [ -n "${1-}" ] || return 0
    gzip -dc "$1/$fixture.snapshot.gz" >"$scratch/snapshot"
    # Newer versions of etcd restore snapshots with etcdutl.
    "$(command -v etcdutl || command -v etcdctl)" snapshot restore "$scratch/snapshot" --data-dir "$seed/data" \
        >"$scratch/log" 2>&1 || fail "the snapshot cannot be restored: $(tail -n 1 "$scratch/log")"
}

open_etcd() { restore_etcd "$@" && launch etcd; }

save_etcd() {
    etcdctl --endpoints "127.0.0.1:$port" snapshot save "$scratch/snapshot" >/dev/null 2>&1 &&
        gzip -9nc "$scratch/snapshot" >"$1/$fixture.snapshot.gz"
}

open_zookeeper() {
    [ -z "${1-}" ] || unpack "$1" "$seed"
    launch zookeeper
}

save_zookeeper() { pack_server "$1" data; }

# Hides this machine's clusters, cloud accounts and proxies from the clients of a fixture. It must follow
# `launch`, because Cargo needs the real home folder. The launcher isolates the servers.
isolate() {
    unset $(compgen -e | grep -iE '^(AWS|KUBERNETES|MINIO)_|_PROXY$')
    mkdir "$scratch/home"
    export HOME=$scratch/home KUBECONFIG=$scratch/home/kubeconfig AWS_EC2_METADATA_DISABLED=true
}

# The fixture is a snapshot of the API server's etcd. The keys and the certificate are new each time.
open_kubernetes() {
    restore_etcd "$@"
    launch kubernetes
    isolate
    url="kubernetes://default?${url#*\?}&timeout=30s"
}

save_kubernetes() { save_etcd "$@"; }

open_s3() {
    # A folder is a bucket.
    if [ -n "${1-}" ]; then unpack "$1" "$seed"; else mkdir -p "$seed/data/shop"; fi
    launch s3
    isolate
    read -r AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY <&"${STORE[0]}" || fail 'the store reported no credentials'
    export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
    url="s3://shop/locks?endpoint=http://127.0.0.1:$port&timeout=30s"
}

# The server's own settings are left out. It creates them again.
save_s3() { pack_server "$1" data/shop; }

# Starts the flash sale service. Sets `sale_database`, and sets `url` to the service's address.
start_sale() { # DATABASE-URL LOCK-URL
    require curl curl
    find_port
    sale_database=$1
    url=http://127.0.0.1:$port
    "$SECKILL" serve --dev --listen "127.0.0.1:$port" --db "$1" --lock "$2" >"$scratch/log" 2>&1 &
    pids+=($!)
    wait_until_ready curl -sf "$url/ready"
}

open_sale() {
    [ -z "${1-}" ] || unpack "$1"
    start_sale "sqlite:$scratch/sale.sqlite" "sqlite:$scratch/turns.sqlite"
}

save_sale() { stop_servers && pack "$1" 'sale.sqlite*'; }

# The sale and its locks share the database at `url`. Restored routines must work without `init`, unless they are
# outdated.
start_sale_on_server() { # [DATA]
    if [ -z "${1-}" ] || has_outdated_routines "$1"; then
        "$TENURE" init "$url" >/dev/null || fail 'tenure init failed'
    fi
    start_sale "$url" "$url"
}

open_sale-postgres() { open_postgres "$@" && start_sale_on_server "$@"; }

save_sale-postgres() { save_postgres "$@"; }

open_sale-mysql() { open_mysql "$@" && start_sale_on_server "$@"; }

save_sale-mysql() { save_mysql "$@"; }

# Sends a request to the sale as a buyer, and prints the response body, even if the request is rejected.
sale_request() { # BUYER METHOD PATH [BODY [IDEMPOTENCY-KEY]]
    curl -sS --max-time 30 -X "$2" -H "x-buyer: $1" -H "idempotency-key: ${5-1}" \
        ${4:+-H 'content-type: application/json' -d "$4"} "$url$3"
}

# A fence fixture also sets `fence_url`, the store of the high-water marks. Only SQLite keeps them apart from the locks.
open_fence-sqlite() {
    open_sqlite "$@"
    touch "$scratch/application.sqlite" # `tenure init --only fence` does not create an application's file.
    fence_url=sqlite:$scratch/application.sqlite
}

save_fence-sqlite() { save_sqlite "$@"; }

open_fence-redis() { open_redis "$@" && fence_url=$url; }

save_fence-redis() { save_redis "$@"; }

open_fence-postgres() { open_postgres "$@" && fence_url=$url; }

save_fence-postgres() { save_postgres "$@"; }

open_fence-mysql() { open_mysql "$@" && fence_url=$url; }

save_fence-mysql() { save_mysql "$@"; }

# Presents a fencing token of the lock account/7 to the fence, and fails unless the verdict is the expected one.
expect_verdict() { # VERDICT RESOURCE MODE TOKEN [REALM]
    local verdict stamp="\"$4\";engine=\"${fixture#fence-}\";${5:+realm=\"$5\";}key=\"account/7\";mode=$3"
    verdict=$(timeout 60 "$FENCE_PROBE" "$fence_url" "$2" "$stamp" 2>&1)
    [ "$verdict" = "$1" ] || fail "the fence of $2 answered '$verdict' to $stamp, but must answer '$1'"
}
