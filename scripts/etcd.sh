#!/usr/bin/env bash
# Builds the etcd server of a version, such as 3.7.4, unless that was done, and prints the program's path: for `TENURE_ETCD`.
set -euo pipefail
version=${1:?usage: scripts/etcd.sh VERSION}
folder=$(cd "$(dirname "$0")/.." && pwd)/target/servers
program=$folder/etcd-$version
if [ ! -x "$program" ]; then
    source=$(mktemp -d)
    trap 'rm -rf "$source"' EXIT
    mkdir -p "$folder"
    cd "$source"
    printf 'package main\n\nimport ("os"; "go.etcd.io/etcd/server/v3/etcdmain")\n\nfunc main() { etcdmain.Main(os.Args) }\n' >main.go
    {
        go mod init server
        go get "go.etcd.io/etcd/server/v3@v$version"
        go mod tidy
        # Built under another name and moved, so that an interrupted build is not taken for the program.
        nice go build -o "$folder/new-$version" .
    } >&2
    mv "$folder/new-$version" "$program"
fi
printf '%s\n' "$program"
