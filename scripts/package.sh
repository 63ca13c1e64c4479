#!/usr/bin/env bash
# Builds the release packages in target/package/ARCH, and tests each of them. Needs neither a network nor a container
# daemon.
#
#     scripts/package.sh [x86_64|aarch64]
#
# The packages contain a statically linked command. They are an archive and a Debian package with the manual, manual
# pages and completions, an image in OCI layout and a Python wheel. `cargo xtask package tools` installs the Rust
# targets, C compilers, emulator, mdBook and maturin that the script needs.
set -euo pipefail
cd "$(dirname "$0")/.."

machine=${1:-x86_64}
case $machine in
    x86_64) debian=amd64 oci=amd64 compiler=musl-gcc emulator=() ;;
    # The C code is compiled against glibc's headers, and uses nothing that musl lacks.
    aarch64) debian=arm64 oci=arm64 compiler=aarch64-linux-gnu-gcc emulator=(qemu-aarch64-static) ;;
    *) printf 'package.sh: the architecture must be x86_64 or aarch64, but is %s\n' "$machine" >&2 && exit 64 ;;
esac
maturin=target/package-tools/bin/maturin
for program in $compiler "${emulator[@]}" dpkg-deb python3 $maturin; do
    command -v "$program" >/dev/null || { printf 'package.sh: %s is missing; run cargo xtask package tools\n' "$program" >&2 && exit 69; }
done

target=$machine-unknown-linux-musl
linker=CARGO_TARGET_$(tr a-z- A-Z_ <<<"$target")_LINKER
out=target/package/$machine
rm -rf "$out"
# maturin builds the command and its wheel. The command is statically linked, so one wheel serves both glibc and musl.
env -C python "CC_${target//-/_}=$compiler" "CFLAGS_${target//-/_}=-U_FORTIFY_SOURCE -DSQLITE_DISABLE_LFS" "$linker=rust-lld" \
    "$PWD/$maturin" build --locked --profile dist --features kubernetes,s3 --target "$target" \
    --compatibility manylinux2014 musllinux_1_1 --out "../$out"
command=target/$target/dist/tenure
version=$("${emulator[@]}" "$command" --version | cut -d' ' -f2)

name=tenure-$version-$machine-linux
folder=$out/$name
mkdir -p "$folder/man"
cp "$command" README.md CHANGELOG.md LICENSE-MIT LICENSE-APACHE "$folder"
"${emulator[@]}" "$command" man --dir "$folder/man"
scripts/tool.sh mdbook build
cp -r target/manual "$folder/manual"
for shell in bash zsh fish; do
    "${emulator[@]}" "$command" completions $shell >"$folder/tenure.$shell"
done

# Archives are reproducible: their order, owners and times are fixed.
archive() { tar --sort=name --owner=0 --group=0 --numeric-owner --mtime=@"${SOURCE_DATE_EPOCH:-0}" -C "$1" -c "${@:2}" | gzip -n; }
archive "$out" "$name" >"$folder.tar.gz"

deb=$out/deb
install -D "$command" "$deb/usr/bin/tenure"
install -D -m 644 "$folder/tenure.bash" "$deb/usr/share/bash-completion/completions/tenure"
install -D -m 644 "$folder/tenure.zsh" "$deb/usr/share/zsh/vendor-completions/_tenure"
install -D -m 644 "$folder/tenure.fish" "$deb/usr/share/fish/vendor_completions.d/tenure.fish"
install -D -m 644 -t "$deb/usr/share/doc/tenure" LICENSE-MIT LICENSE-APACHE CHANGELOG.md
cp -r "$folder/manual" "$deb/usr/share/doc/tenure"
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
Description: run commands under distributed locks with fencing tokens
 Tenure keeps its locks in Redis, etcd, ZooKeeper, PostgreSQL, MySQL,
 Kubernetes, S3 or a SQLite file.
END
dpkg-deb --root-owner-group --build "$deb" "$out/tenure_${version}_$debian.deb" >/dev/null

# The image has one layer, with the command and the trusted certificate authorities.
image=$out/image blobs=$out/image/blobs/sha256
mkdir -p "$blobs"
install -D "$command" "$out/root/usr/local/bin/tenure"
install -D -m 644 /etc/ssl/certs/ca-certificates.crt "$out/root/etc/ssl/certs/ca-certificates.crt"
# Stores a blob, and prints the fields of its OCI descriptor.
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

rm -rf "$deb" "$out/root" "$folder"

# Each package is unpacked as a user would, and its command must exclude a second holder.
fail() { printf 'package.sh: %s\n' "$*" >&2 && exit 1; }
for package in "$out"/*.whl "$out"/*.deb "$folder.tar.gz" "$blobs"/*; do
    [ "$(stat -c %s "$package")" -lt 25000000 ] || fail "$package must be smaller than 25 MB"
done
engines=$("${emulator[@]}" "$command" engines --json)
for engine in kubernetes s3; do
    grep -q "\"name\":\"$engine\"" <<<"$engines" || fail "$command must include the engine $engine"
done
! grep -q NEEDED <(readelf --dynamic "$command") || fail "$command must be statically linked"
unpacked=$(mktemp -d)
trap 'rm -rf "$unpacked"' EXIT
tar -C "$unpacked" -xf "$folder.tar.gz"
dpkg-deb --extract "$out"/*.deb "$unpacked"
tar -C "$unpacked" -xf "$blobs/$(grep -oE '[0-9a-f]{64}' <<<"$layer")"
python3 -m zipfile -e "$out"/*.whl "$unpacked"
for place in "$name" usr/share/doc/tenure; do
    grep -q Permissions "$unpacked/$place/manual/engines/postgres.html" || fail "$place must contain the manual"
done
for place in "$name" usr/bin usr/local/bin "tenure-$version.data/scripts"; do
    chmod +x "$unpacked/$place/tenure"
    # This uses `hold`, because `run` executes its own program as the supervisor, which would bypass the emulator.
    hold=("${emulator[@]}" "$unpacked/$place/tenure" hold --engine "sqlite:$unpacked/locks" --no-wait key)
    coproc HOLDER { "${hold[@]}"; }
    holder=$! input=${HOLDER[1]} code=0
    grep -q granted <&"${HOLDER[0]}" || fail "$place/tenure did not acquire a free lock"
    timeout 60 "${hold[@]}" </dev/zero >/dev/null 2>&1 || code=$?
    exec {input}>&-
    wait "$holder"
    [ "$code" = 75 ] || fail "$place/tenure must exit with status 75 on a held lock, but exited with $code"
done
[ ${#emulator[@]} -gt 0 ] || "$command" run --engine "sqlite:$unpacked/locks" key -- true

(cd "$out" && sha256sum -- *.tar.gz *.deb *.whl >SHA256SUMS)
printf '%s\n' "$out"/*
