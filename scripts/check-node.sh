#!/usr/bin/env bash
# Lints the Node example, its tests and the buyer's page with ESLint's recommended rules. The tools are installed in
# target/node-tools.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=target/node-tools
mkdir -p "$tools"
npm install --silent --no-audit --no-fund --ignore-scripts --prefix "$tools" eslint@10.18.0 @eslint/js@10.0.1
cat >"$tools/eslint.config.mjs" <<'END'
import js from "@eslint/js";

const globals = { AbortController: "readonly", console: "readonly", process: "readonly" };
const inBrowsers = "AbortSignal crypto document fetch history location sessionStorage setInterval setTimeout window";
const browser = Object.fromEntries(inBrowsers.split(" ").map(name => [name, "readonly"]));
export default [
  js.configs.recommended,
  { files: ["**/*.mjs"], languageOptions: { globals } },
  { files: ["**/*.js"], languageOptions: { globals: browser, sourceType: "script" } },
];
END
"$tools/node_modules/.bin/eslint" --config "$tools/eslint.config.mjs" --max-warnings 0 \
    crates/tenure-cli/examples/hold/*.mjs crates/tenure-cli/tests/nightly/languages/*.mjs \
    crates/tenure-seckill/src/http/buyer_page/client.js
