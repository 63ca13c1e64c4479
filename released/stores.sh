# Sourced by make.sh and check.sh. Starts private servers on free ports of 127.0.0.1, with their data in a temporary folder.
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
unset TENURE_URL TENURE_URL_FILE SECKILL_DB SECKILL_CACHE SECKILL_LOCK
# Debian installs some servers outside the default path.
PATH=$(printf '%s\n' /usr/lib/postgresql/*/bin | sort -V | tail -n 1):$PATH:/usr/local/sbin:/usr/sbin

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

begin() {
    scratch=$(mktemp -d)
    pids=()
    chmod 755 "$scratch" # Databases run under dedicated accounts.
    trap 'stop_servers; rm -rf "$scratch"' EXIT
    trap 'exit 1' HUP INT TERM
}

stop_servers() {
    local pid tries=0
    # A server may need an earlier one to shut down, as the Kubernetes API server needs etcd.
    for pid in $(printf '%s\n' "${pids[@]}" | tac); do
        kill "$pid"
        while kill -0 "$pid" && [ $((tries += 1)) -lt 100 ]; do sleep 0.1; done
        ! kill -0 "$pid" || kill -KILL "$pid"
    done
    pids=()
} 2>/dev/null

# Sets `port` to the first of two consecutive unused ports.
find_port() {
    for port in $(shuf -i 9000-9999); do
        port=$((port * 2))
        grep -qsE "$(printf ':(%04X|%04X) ' $port $((port + 1)))" /proc/net/tcp /proc/net/tcp6 || return 0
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

pack() { # DATA PATTERN
    (cd "$scratch" && tar --owner=0 --group=0 --numeric-owner --sparse -cf - $2) | gzip -9n >"$1/$fixture.tar.gz"
}

unpack() { # DATA
    tar -C "$scratch" -xzf "$1/$fixture.tar.gz" || fail 'the data cannot be unpacked'
}

open_sqlite() {
    [ -z "${1-}" ] || unpack "$1"
    url=sqlite:$scratch/locks.sqlite
}

# The pattern includes the folder of client files, from which other clients detect that a holder has died.
save_sqlite() { pack "$1" '*.sqlite*'; }

open_redis() {
    require redis-server redis-server
    find_port
    [ -z "${1-}" ] || gzip -dc "$1/$fixture.rdb.gz" >"$scratch/dump.rdb"
    redis-server --port "$port" --bind 127.0.0.1 --dir "$scratch" --save '' --appendonly no >"$scratch/log" 2>&1 &
    pids+=($!)
    client=(redis-cli -h 127.0.0.1 -p "$port")
    wait_until_ready sh -c '"$@" ping | grep PONG' sh "${client[@]}"
    url=redis://127.0.0.1:$port
}

save_redis() { "${client[@]}" save >/dev/null && gzip -9nc "$scratch/dump.rdb" >"$1/$fixture.rdb.gz"; }

# PostgreSQL does not run as root.
as_postgres() {
    if [ "$(id -u)" = 0 ]; then (cd "$scratch/data" && runuser -u postgres -- "$@"); else "$@"; fi
}

open_postgres() {
    local cluster=$scratch/data
    require initdb postgresql
    mkdir "$cluster"
    [ "$(id -u)" != 0 ] || chown postgres "$cluster"
    as_postgres initdb -D "$cluster" -U postgres -A trust -E UTF8 --locale=C >"$scratch/log" 2>&1 ||
        fail "initdb: $(tail -n 1 "$scratch/log")"
    find_port
    as_postgres pg_ctl -D "$cluster" -l "$cluster/log" -t 90 -o "-h 127.0.0.1 -p $port -k ''" start >/dev/null 2>&1 ||
        fail "the server did not start: $(tail -n 1 "$cluster/log")"
    pids+=("$(head -n 1 "$cluster/postmaster.pid")")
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
    local account
    require mariadbd mariadb-server
    mkdir "$scratch/data" "$scratch/tmp"
    account=$(id -un)
    if [ "$(id -u)" = 0 ]; then
        account=mysql
        chown mysql "$scratch/data" "$scratch/tmp"
    fi
    local common=(--no-defaults --user="$account" --datadir="$scratch/data" --tmpdir="$scratch/tmp")
    mariadb-install-db "${common[@]}" --auth-root-authentication-method=normal --skip-test-db >"$scratch/log" 2>&1 ||
        fail "mariadb-install-db: $(tail -n 1 "$scratch/log")"
    find_port
    mariadbd "${common[@]}" --socket="$scratch/tmp/socket" --pid-file="$scratch/tmp/pid" --bind-address=127.0.0.1 \
        --port="$port" --skip-name-resolve >"$scratch/log" 2>&1 &
    pids+=($!)
    login=(--no-defaults --protocol=tcp -h 127.0.0.1 -P "$port" -u root)
    wait_until_ready mariadb "${login[@]}" -e 'select 1'
    mariadb "${login[@]}" -e 'create database shop' || fail 'the database cannot be created'
    if [ -n "${1-}" ]; then
        gzip -dc "$1/$fixture.sql.gz" | mariadb "${login[@]}" shop || fail 'the dump cannot be restored'
    fi
    url=mysql://root@127.0.0.1:$port/shop
}

save_mysql() {
    mariadb-dump "${login[@]}" --single-transaction --routines --skip-dump-date shop | gzip -9n >"$1/$fixture.sql.gz"
}

open_etcd() {
    require etcd etcd-server
    require etcdctl etcd-client
    export ETCDCTL_API=3
    find_port
    local peer=http://127.0.0.1:$((port + 1))
    local common=(--name one --data-dir "$scratch/data" --initial-advertise-peer-urls "$peer" --initial-cluster "one=$peer")
    if [ -n "${1-}" ]; then
        gzip -dc "$1/$fixture.snapshot.gz" >"$scratch/snapshot"
        # Newer versions of etcd restore snapshots with etcdutl.
        "$(command -v etcdutl || command -v etcdctl)" snapshot restore "$scratch/snapshot" "${common[@]}" >"$scratch/log" 2>&1 ||
            fail "the snapshot cannot be restored: $(tail -n 1 "$scratch/log")"
    fi
    etcd "${common[@]}" --listen-peer-urls "$peer" --listen-client-urls "http://127.0.0.1:$port" \
        --advertise-client-urls "http://127.0.0.1:$port" >"$scratch/log" 2>&1 &
    pids+=($!)
    client=(etcdctl --endpoints "127.0.0.1:$port")
    wait_until_ready "${client[@]}" endpoint health
    url=etcd://127.0.0.1:$port
}

save_etcd() {
    "${client[@]}" snapshot save "$scratch/snapshot" >/dev/null 2>&1 && gzip -9nc "$scratch/snapshot" >"$1/$fixture.snapshot.gz"
}

open_zookeeper() {
    local jar=/usr/share/java/zookeeper.jar
    require java default-jre-headless
    require $jar zookeeper
    find_port
    mkdir "$scratch/data"
    [ -z "${1-}" ] || unpack "$1"
    printf '%s\n' tickTime=2000 "dataDir=$scratch/data" "clientPort=$port" clientPortAddress=127.0.0.1 \
        admin.enableServer=false 4lw.commands.whitelist=srvr >"$scratch/zoo.cfg"
    java -Xmx256m -Dzookeeper.preAllocSize=64 -cp $jar org.apache.zookeeper.server.quorum.QuorumPeerMain "$scratch/zoo.cfg" \
        >"$scratch/log" 2>&1 &
    pids+=($!)
    wait_until_ready bash -c "exec 3<>/dev/tcp/127.0.0.1/$port && printf srvr >&3 && grep Mode: <&3"
    url=zk://127.0.0.1:$port
}

save_zookeeper() { stop_servers && pack "$1" data; }

# Hides this machine's clusters, cloud accounts and proxies from the servers and the clients of a fixture.
isolate() {
    unset $(compgen -e | grep -iE '^(AWS|KUBERNETES|MINIO)_|_PROXY$')
    mkdir "$scratch/home"
    export HOME=$scratch/home KUBECONFIG=$scratch/home/kubeconfig AWS_EC2_METADATA_DISABLED=true
}

# The fixture is a snapshot of the API server's etcd. The keys and the certificate are new each time.
open_kubernetes() {
    local bin=${TENURE_KUBERNETES_BIN:+$TENURE_KUBERNETES_BIN/} token=token-of-the-fixture
    require "${bin}kube-apiserver" 'it with scripts/servers-cloud.sh'
    require openssl openssl
    isolate
    open_etcd "$@"
    find_port
    openssl genrsa -out "$scratch/accounts.key" 2048 2>/dev/null
    echo "$token,admin,1,system:masters" >"$scratch/tokens.csv"
    "${bin}kube-apiserver" --etcd-servers "http://${url#etcd://}" --bind-address 127.0.0.1 --secure-port "$port" \
        --advertise-address 127.0.0.1 --endpoint-reconciler-type none --service-cluster-ip-range 10.0.0.0/24 \
        --cert-dir "$scratch/certs" --token-auth-file "$scratch/tokens.csv" --authorization-mode RBAC \
        --service-account-issuer "https://127.0.0.1:$port" --service-account-key-file "$scratch/accounts.key" \
        --service-account-signing-key-file "$scratch/accounts.key" >"$scratch/log" 2>&1 &
    pids+=($!)
    cat >"$KUBECONFIG" <<END
current-context: local
contexts: [{name: local, context: {cluster: local, user: admin}}]
clusters: [{name: local, cluster: {server: "https://127.0.0.1:$port", certificate-authority: "$scratch/certs/apiserver.crt"}}]
users: [{name: admin, user: {token: $token}}]
END
    wait_until_ready "${bin}kubectl" get --raw /readyz
    wait_until_ready "${bin}kubectl" get namespace default
    url="kubernetes://default?kubeconfig=$KUBECONFIG&timeout=30s"
}

save_kubernetes() { save_etcd "$@"; }

open_s3() {
    local minio=${TENURE_MINIO_BIN:+$TENURE_MINIO_BIN/}minio
    require "$minio" 'it with scripts/servers-cloud.sh'
    require curl curl
    isolate
    export AWS_ACCESS_KEY_ID=key-of-the-fixture AWS_SECRET_ACCESS_KEY=secret-of-the-fixture
    # A folder is a bucket.
    if [ -n "${1-}" ]; then unpack "$1"; else mkdir -p "$scratch/data/shop"; fi
    find_port
    MINIO_ROOT_USER=$AWS_ACCESS_KEY_ID MINIO_ROOT_PASSWORD=$AWS_SECRET_ACCESS_KEY MINIO_BROWSER=off MINIO_UPDATE=off \
        MINIO_CALLHOME_ENABLE=off "$minio" server --address "127.0.0.1:$port" "$scratch/data" >"$scratch/log" 2>&1 &
    pids+=($!)
    wait_until_ready curl -sf "http://127.0.0.1:$port/minio/health/cluster"
    url="s3://shop/locks?endpoint=http://127.0.0.1:$port&timeout=30s"
}

# The server's own settings are left out. It creates them again.
save_s3() { stop_servers && pack "$1" data/shop; }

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

# The sale and its locks share the database at `url`. A restored database must work without another `init`.
start_sale_on_server() { # [DATA]
    [ -n "${1-}" ] || "$TENURE" init "$url" >/dev/null || fail 'tenure init failed'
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
