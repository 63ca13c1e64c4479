#!/usr/bin/env bash
# Installs the Debian packages that a kind of run needs and that are missing, as root or through sudo.
#
#     scripts/packages.sh quick|linters|nightly|windows
#
# With the argument `list-for-sale`, it only prints the packages that `cargo xtask sale` lacks.
set -euo pipefail

say() { printf 'packages.sh: %s\n' "$*" >&2; }

# Debian installs the PostgreSQL server outside the path, in a folder for each version.
has_postgres() {
    local program
    for program in "${TENURE_POSTGRES_BIN:-}"/postgres /usr/lib/postgresql/*/bin/postgres; do
        [ -x "$program" ] && return
    done
    command -v initdb >/dev/null 2>&1
}

# Some servers are in /usr/sbin, which is not on every user's path.
has_server() { PATH="${TENURE_MARIADB_BIN:-/usr/sbin}:$PATH:/usr/local/sbin:/usr/sbin" command -v "$1" >/dev/null 2>&1; }

missing_for_sale() {
    command -v redis-server >/dev/null 2>&1 || echo redis-server
    command -v etcd >/dev/null 2>&1 || echo etcd-server
    has_postgres || echo postgresql
}

# Some packages start a service on its default port. The tests leave it alone, and start their own servers.
missing_for_quick() {
    command -v cc >/dev/null 2>&1 || echo build-essential
    missing_for_sale
    has_server mariadbd || echo mariadb-server
    has_server pgbouncer || echo pgbouncer
    [ -e "${TENURE_ZOOKEEPER_JAR:-/usr/share/java/zookeeper.jar}" ] || echo zookeeper
    /usr/bin/python3 -c 'import yaml' >/dev/null 2>&1 || echo python3-yaml
    command -v systemd-analyze >/dev/null 2>&1 || echo systemd
    command -v git >/dev/null 2>&1 || echo git
    command -v curl >/dev/null 2>&1 || echo curl
    has_server ip || echo iproute2
    [ -x /bin/ps ] || echo procps
    command -v tmux >/dev/null 2>&1 || echo tmux
    command -v strace >/dev/null 2>&1 || echo strace
    command -v faketime >/dev/null 2>&1 || echo faketime
    [ -e /usr/share/zoneinfo/Asia/Tokyo ] || echo tzdata
    [ -e /etc/ssl/certs/ca-certificates.crt ] || echo ca-certificates
}

missing_for_linters() {
    command -v node >/dev/null 2>&1 || echo nodejs
    command -v npm >/dev/null 2>&1 || echo npm
}

missing_for_nightly() {
    missing_for_quick
    missing_for_linters
    command -v etcdctl >/dev/null 2>&1 || echo etcd-client
    command -v javac >/dev/null 2>&1 || echo default-jdk-headless
    [ -e /usr/share/java/curator-recipes.jar ] || echo libcurator-recipes-java
    /usr/bin/python3 -c 'import kazoo' >/dev/null 2>&1 || echo python3-kazoo
    command -v chromium >/dev/null 2>&1 || echo chromium
    command -v prometheus >/dev/null 2>&1 || echo prometheus
    command -v valgrind >/dev/null 2>&1 || echo valgrind
    command -v mvn >/dev/null 2>&1 || echo maven
    command -v ip >/dev/null 2>&1 || echo iproute2
    command -v nft >/dev/null 2>&1 || echo nftables
    command -v tini >/dev/null 2>&1 || echo tini
    command -v curl >/dev/null 2>&1 || echo curl
    command -v spin >/dev/null 2>&1 || echo spin
    command -v go >/dev/null 2>&1 || echo golang-go
}

missing_for_windows() {
    command -v x86_64-w64-mingw32-gcc >/dev/null 2>&1 || echo gcc-mingw-w64-x86-64-win32
    command -v wine >/dev/null 2>&1 || printf '%s\n' wine wine64
}

as_root() {
    if [ "$(id -u)" = 0 ]; then
        "$@"
    elif command -v sudo >/dev/null 2>&1; then
        sudo "$@"
    else
        say "this command must run as root, but sudo was not found: $*"
        return 1
    fi
}

install_packages() { # KIND
    local packages
    mapfile -t packages < <("missing_for_$1")
    if [ ${#packages[@]} -eq 0 ]; then
        return
    fi
    if ! command -v apt-get >/dev/null 2>&1; then
        say "apt-get was not found; install the equivalents of these Debian packages: ${packages[*]}"
        return 1
    fi
    say "installing ${packages[*]}"
    # apt-get fails instead of waiting if a concurrent run of this script is using it.
    local apt=(flock --close "$0" env DEBIAN_FRONTEND=noninteractive apt-get)
    as_root "${apt[@]}" update -q </dev/null
    as_root "${apt[@]}" install -q -y --no-install-recommends "${packages[@]}" </dev/null
}

case ${1:-} in
    quick | linters | nightly | windows) install_packages "$1" ;;
    list-for-sale) missing_for_sale ;;
    *) say 'the argument must be quick, linters, nightly, windows or list-for-sale' && exit 64 ;;
esac
