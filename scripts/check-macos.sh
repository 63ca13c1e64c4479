#!/usr/bin/env bash
# Type-checks and lints the command for macOS, with all engines. Nothing is linked or run.
set -euo pipefail
cd "$(dirname "$0")/.."

# SQLite and ring compile C code, which would need Apple's SDK. A type check does not use that code, so this stand-in
# for the compiler and the archiver only creates their output files.
stand_in=$PWD/target/other-systems/no-compiler
mkdir -p "${stand_in%/*}"
cat >"$stand_in" <<'END'
#!/bin/sh
# The build scripts preprocess a file to recognize the compiler.
case " $* " in *" -E "*) exec cc "$@" ;; esac
for word; do
    case $word in *.o | *.a) : >>"$word" ;; esac
done
END
chmod +x "$stand_in"
export CC_aarch64_apple_darwin=$stand_in AR_aarch64_apple_darwin=$stand_in
scripts/cross.sh aarch64-apple-darwin clippy --package tenure-cli --features kubernetes,s3 -- -Dwarnings
