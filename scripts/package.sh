#!/usr/bin/env bash
# Builds the packages in target/package, without a network or a daemon: the static command in an archive with its manual and
# completions, a package for Debian, an image as an OCI folder, a wheel, and checksums; and tries each.
# `scripts/package.sh aarch64` does it for that machine.
#
# It needs Rust's target for musl (rustup target add x86_64-unknown-linux-musl) and a C compiler for it (Debian: musl-tools; for
# aarch64 gcc-aarch64-linux-gnu, libc6-dev-arm64-cross and qemu-user-static).
set -euo pipefail
cd "$(dirname "$0")/.."

machine=${1:-x86_64}
case $machine in
    x86_64) debian=amd64 oci=amd64 compiler=musl-gcc runs=() ;;
    # The C code is compiled against glibc's headers, and uses nothing that musl lacks.
    aarch64) debian=arm64 oci=arm64 compiler=aarch64-linux-gnu-gcc runs=(qemu-aarch64-static) ;;
    *) printf 'package.sh: x86_64 or aarch64, not %s\n' "$machine" >&2 && exit 64 ;;
esac
for program in $compiler "${runs[@]}" dpkg-deb python3; do
    command -v "$program" >/dev/null || { printf 'package.sh: install %s first\n' "$program" >&2 && exit 69; }
done

target=$machine-unknown-linux-musl
linker=CARGO_TARGET_$(tr a-z- A-Z_ <<<"$target")_LINKER
env "CC_${target//-/_}=$compiler" "CFLAGS_${target//-/_}=-U_FORTIFY_SOURCE -DSQLITE_DISABLE_LFS" "$linker=rust-lld" \
    cargo build --locked --profile dist --target "$target" --package tenure-cli
command=target/$target/dist/tenure
version=$("${runs[@]}" "$command" --version | cut -d' ' -f2)

out=target/package/$machine
rm -rf "$out"
name=tenure-$version-$machine-linux
folder=$out/$name
mkdir -p "$folder/man"
cp "$command" README.md CHANGELOG.md LICENSE-MIT LICENSE-APACHE "$folder"
"${runs[@]}" "$command" man --dir "$folder/man"
for shell in bash zsh fish; do
    "${runs[@]}" "$command" completions $shell >"$folder/tenure.$shell"
done

# The same input makes the same archive.
archive() { tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@"${SOURCE_DATE_EPOCH:-0}" -C "$1" -c "${@:2}" | gzip -n; }
archive "$out" "$name" >"$folder.tar.gz"

deb=$out/deb
install -D "$command" "$deb/usr/bin/tenure"
install -D -m 644 "$folder/tenure.bash" "$deb/usr/share/bash-completion/completions/tenure"
install -D -m 644 "$folder/tenure.zsh" "$deb/usr/share/zsh/vendor-completions/_tenure"
install -D -m 644 "$folder/tenure.fish" "$deb/usr/share/fish/vendor_completions.d/tenure.fish"
install -D -m 644 -t "$deb/usr/share/doc/tenure" LICENSE-MIT LICENSE-APACHE CHANGELOG.md
install -D -m 644 -t "$deb/usr/share/man/man1" "$folder"/man/*
gzip -n "$deb"/usr/share/man/man1/*
mkdir "$deb/DEBIAN"
cat >"$deb/DEBIAN/control" <<END
Package: tenure
Version: $version
Architecture: $debian
Maintainer: Tenure
Recommends: ca-certificates
Section: admin
Priority: optional
Description: runs a command while it holds a lock in a distributed system
 The lock is kept by the store that is there already: Redis, etcd, ZooKeeper, PostgreSQL, MySQL, or a file.
END
dpkg-deb --root-owner-group --build "$deb" "$out/tenure_${version}_$debian.deb" >/dev/null

# An image of one layer: the command and the certificates that it trusts.
image=$out/image blobs=$out/image/blobs/sha256
mkdir -p "$blobs"
install -D "$command" "$out/root/usr/local/bin/tenure"
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$out/root/etc/ssl/certs/ca-certificates.crt"
# Stores a blob and prints its digest and size, as a descriptor has them.
blob() {
    local digest
    digest=$(sha256sum "$2" | cut -d' ' -f1)
    printf '"mediaType":"application/vnd.oci.image.%s","digest":"sha256:%s","size":%d' "$1" "$digest" "$(stat -c %s "$2")"
    mv "$2" "$blobs/$digest"
}
archive "$out/root" etc usr >"$out/layer"
plain=$(gzip -dc "$out/layer" | sha256sum | cut -d' ' -f1)
layer=$(blob layer.v1.tar+gzip "$out/layer")
printf '{"architecture":"%s","os":"linux","config":{"Entrypoint":["/usr/local/bin/tenure"]},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$oci" "$plain" >"$out/config"
config=$(blob config.v1+json "$out/config")
printf '{"schemaVersion":2,"mediaType":"application/vnd.oci.image.manifest.v1+json","config":{%s},"layers":[{%s}]}' \
    "$config" "$layer" >"$out/manifest"
manifest=$(blob manifest.v1+json "$out/manifest")
printf '{"schemaVersion":2,"manifests":[{%s,"annotations":{"org.opencontainers.image.ref.name":"%s"}}]}' "$manifest" "$version" >"$image/index.json"
printf '{"imageLayoutVersion":"1.0.0"}' >"$image/oci-layout"

# A static command runs beside any C library.
TENURE_COMMAND=$command TENURE_PLATFORM=manylinux2014_$machine.musllinux_1_1_$machine PYTHONPATH=python \
    python3 -B -c 'import sys, backend; backend.build_wheel(sys.argv[1])' "$out"

rm -rf "$deb" "$out/root" "$folder"

# Each package is unpacked as a user would, and its command must exclude a second holder.
fail() { printf 'package.sh: %s\n' "$*" >&2 && exit 1; }
[ "$(stat -c %s "$command")" -lt 15000000 ] || fail "$command has 15 MB or more"
! grep -q NEEDED <(readelf --dynamic "$command") || fail "$command is not static"
tried=$(mktemp -d)
trap 'rm -rf "$tried"' EXIT
tar -C "$tried" -xf "$folder.tar.gz"
dpkg-deb --extract "$out"/*.deb "$tried"
tar -C "$tried" -xf "$blobs/$(grep -oE '[0-9a-f]{64}' <<<"$layer")"
python3 -m zipfile -e "$out"/*.whl "$tried"
for place in "$name" usr/bin usr/local/bin "tenure-$version.data/scripts"; do
    chmod +x "$tried/$place/tenure"
    # Not `run`: its guard is the same program executed again, which an emulator leaves to the kernel.
    hold=("${runs[@]}" "$tried/$place/tenure" hold --engine "sqlite:$tried/locks" --no-wait key)
    coproc HOLDER { "${hold[@]}"; }
    holder=$! input=${HOLDER[1]} code=0
    grep -q granted <&"${HOLDER[0]}" || fail "$place/tenure got no lock"
    timeout 60 "${hold[@]}" </dev/zero >/dev/null 2>&1 || code=$?
    exec {input}>&-
    wait "$holder"
    [ "$code" = 75 ] || fail "$place/tenure ended with $code beside a holder"
done
[ ${#runs[@]} -gt 0 ] || "$command" run --engine "sqlite:$tried/locks" key -- true

(cd "$out" && sha256sum -- *.tar.gz *.deb *.whl >SHA256SUMS)
printf '%s\n' "$out"/*
