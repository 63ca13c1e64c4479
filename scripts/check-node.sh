#!/usr/bin/env bash
# Lints the Node example and its tests with ESLint's recommended rules. The tools are installed in target/node-tools.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=target/node-tools
mkdir -p "$tools"
npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$tools" eslint@9.39.1 @eslint/js@9.39.1
cat >"$tools/eslint.config.mjs" <<'END'
import js from "@eslint/js";

const globals = { AbortController: "readonly", console: "readonly", process: "readonly" };
export default [js.configs.recommended, { languageOptions: { globals } }];
END
"$tools/node_modules/.bin/eslint" --config "$tools/eslint.config.mjs" --max-warnings 0 \
    crates/tenure-cli/examples/hold/locks.mjs crates/tenure-cli/tests/nightly/languages/locks.test.mjs
