#!/usr/bin/env bash
# Implements `cargo xtask download`. Each download is cached in target/servers, and nothing is installed.
set -euo pipefail
servers=$(cd "$(dirname "$0")/.." && pwd)/target/servers

usage() {
    cat <<'END'
Usage: cargo xtask download NAME [COMMAND...]

Download a server into target/servers, and run COMMAND with the variables that make the tests use it.
By default, print those variables.

  redis-6.0, redis-7.0, redis-8.0, valkey-8.1, valkey-9.1    From a Debian release
  redis-6.2, redis-7.2                                       Needs micromamba
  mysql-VERSION, postgres-VERSION, such as mysql-9.6         Needs micromamba
  etcd-VERSION, such as etcd-3.7.4                           Needs Go
  zookeeper-VERSION, such as zookeeper-3.9.4                 Needs Maven
  cloud: Kubernetes, MinIO and SeaweedFS                     Needs micromamba
  python: free-threaded CPython                              Needs micromamba

To use other builds for cloud and python, set TENURE_KUBERNETES_BIN, TENURE_MINIO_BIN, TENURE_SEAWEEDFS_BIN
or TENURE_FREE_THREADED_PYTHON.
END
}

say() { printf 'download: %s\n' "$*" >&2; }

from_conda() { # PACKAGE...
    if ! command -v micromamba >/dev/null; then
        say "micromamba was not found; install it, or see \`cargo xtask download --help\`"
        exit 69
    fi
    micromamba create --quiet --yes --prefix "$folder" --override-channels --channel conda-forge "$@"
}

# apt verifies Debian's signatures. The packages are only unpacked, so no service starts.
unpack_from_debian() { # RELEASE
    local mirror keys=/usr/share/keyrings/debian-archive-keyring.gpg
    mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' | grep -m 1 '/debian/$')
    mkdir -p "$folder"/{apt/lists/partial,apt/archives/partial,root}
    echo "deb [signed-by=$keys] $mirror $1 main" >"$folder/apt/sources.list"
    # An empty status file makes apt download the libraries too.
    : >"$folder/apt/status"
    cat >"$folder/apt/conf" <<END
Dir::Etc::sourcelist "$folder/apt/sources.list";
Dir::Etc::sourceparts "-";
Dir::State::lists "$folder/apt/lists";
Dir::State::status "$folder/apt/status";
Dir::Cache "$folder/apt";
Acquire::Languages "none";
APT::Sandbox::User "root";
Debug::NoLocking "true";
END
    export APT_CONFIG=$folder/apt/conf
    apt-get update -q
    apt-get install -q -y --download-only --no-install-recommends "$name-server"
    local package
    for package in "$folder"/apt/archives/*.deb; do
        dpkg-deb --extract "$package" "$folder/root"
    done
    rm -r "$folder/apt"
}

# Writes a wrapper that runs the server with the C library of its own Debian release.
write_wrapper() {
    local program=$folder/$name-server loader libraries
    loader=$(find "$folder/root" -path '*-linux-gnu/ld-linux*.so.*' | head -n 1)
    libraries=$(find "$folder/root" -name '*.so.*' -printf '%h\n' | sort -u | paste -s -d :)
    cat >"$program.next" <<END
#!/bin/sh
exec "$loader" --library-path "$libraries" "$folder/root/usr/bin/$name-server" "\$@"
END
    chmod +x "$program.next"
    "$program.next" --version | grep -q "v=$version" || {
        say "Debian no longer provides $name $version, but: $("$program.next" --version)"
        exit 69
    }
    mv "$program.next" "$program"
}

redis_from_debian() { # RELEASE
    unpack_from_debian "$1"
    write_wrapper
}

redis_from_conda() {
    from_conda "redis-server=$version"
    ln -s bin/redis-server "$folder/redis-server"
}

enter_folder() {
    mkdir -m 755 "$folder"
    cd "$folder"
}

build_etcd() {
    enter_folder
    cat >main.go <<'END'
package main

import (
	"os"

	"go.etcd.io/etcd/server/v3/etcdmain"
)

func main() { etcdmain.Main(os.Args) }
END
    go mod init server
    go get "go.etcd.io/etcd/server/v3@v$version"
    go mod tidy
    nice go build -buildvcs=false -o etcd .
}

# The resulting JAR file lists the server and its dependencies in its class path.
zookeeper_from_maven() {
    enter_folder
    # The server needs the last two dependencies at run time, for metrics and snapshots.
    cat >pom.xml <<END
<project>
  <modelVersion>4.0.0</modelVersion><groupId>tenure</groupId><artifactId>server</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.zookeeper</groupId><artifactId>zookeeper</artifactId><version>$version</version></dependency>
    <dependency><groupId>io.dropwizard.metrics</groupId><artifactId>metrics-core</artifactId><version>4.1.12.1</version></dependency>
    <dependency><groupId>org.xerial.snappy</groupId><artifactId>snappy-java</artifactId><version>1.1.10.5</version></dependency>
  </dependencies>
</project>
END
    nice mvn -q dependency:copy-dependencies -DincludeScope=runtime -DoutputDirectory=.
    { printf 'Class-Path:'; printf ' %s\n ' ./*.jar; echo; } >manifest
    jar cfm zookeeper.jar manifest pom.xml
}

variables=()

# Lets the installer create FOLDER unless it is complete, and points VARIABLE to PATH inside it.
provide() { # VARIABLE FOLDER PATH INSTALLER...
    folder=$servers/$2
    variables+=("$1=$folder/$3")
    shift 3
    [ ! -e "$folder/complete" ] || return 0
    rm -rf "$folder"
    ("$@") >&2
    touch "$folder/complete"
}

provide_unless_set() { # VARIABLE FOLDER PATH INSTALLER...
    if [ -n "${!1:-}" ]; then variables+=("$1=${!1}"); else provide "$@"; fi
}

provide_redis() { provide TENURE_REDIS_SERVER "$server" "$name-server" "$@"; }

provide_cloud() {
    local kubernetes=1.34.3 minio=2025.01.20.14.49.07 seaweedfs=4.18 variable
    for variable in TENURE_KUBERNETES_BIN TENURE_MINIO_BIN; do
        provide_unless_set "$variable" "cloud-$kubernetes-$minio" bin \
            from_conda "kubernetes-server=$kubernetes" "kubernetes-client=$kubernetes" "minio-server=$minio"
    done
    provide_unless_set TENURE_SEAWEEDFS_BIN "seaweedfs-$seaweedfs" bin from_conda "seaweedfs=$seaweedfs"
}

reject() {
    say "\"$server\" is not one of the names below"
    usage >&2
    exit 64
}

server=${1:-}
name=${server%%-*}
version=${server#*-}
if [ "$server" = --help ] || [ "$server" = -h ]; then
    usage
    exit
fi
# The name becomes that of a folder which may be deleted.
[[ $server =~ ^[a-z]+(-[0-9][0-9a-z.-]*)?$ ]] || reject
shift

# A concurrent run must not delete a download that is in progress.
mkdir -p "$servers"
exec 9<"$servers"
flock 9
case $server in
    redis-6.0) provide_redis redis_from_debian bullseye ;;
    redis-7.0) provide_redis redis_from_debian bookworm ;;
    redis-8.0 | valkey-8.1) provide_redis redis_from_debian trixie ;;
    valkey-9.1) provide_redis redis_from_debian forky ;;
    redis-6.2 | redis-7.2) provide_redis redis_from_conda ;;
    mysql-*) provide TENURE_MARIADB_BIN "$server" bin from_conda "mysql-server=$version" "mysql-client=$version" ;;
    postgres-*) provide TENURE_POSTGRES_BIN "$server" bin from_conda "postgresql=$version" ;;
    etcd-*) provide TENURE_ETCD "$server" etcd build_etcd ;;
    zookeeper-*) provide TENURE_ZOOKEEPER_JAR "$server" zookeeper.jar zookeeper_from_maven ;;
    cloud) provide_cloud ;;
    python)
        provide_unless_set TENURE_FREE_THREADED_PYTHON python-3.14t bin/python3.14 \
            from_conda python-freethreading=3.14
        ;;
    *) reject ;;
esac
exec 9<&-

[ $# -gt 0 ] || exec printf '%s\n' "${variables[@]}"
exec env "${variables[@]}" "$@"
