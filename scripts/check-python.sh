#!/usr/bin/env bash
# Lints and type-checks the Python package and the manual's preprocessor, and lints the Python program of the
# benchmark. The tools are installed in target/python-tools.
set -euo pipefail
cd "$(dirname "$0")/../python"
tools=$PWD/../target/python-tools
[ -x "$tools/bin/pip" ] || python3 -m venv "$tools"
"$tools/bin/pip" install --quiet --disable-pip-version-check --no-compile ruff==0.17.9 mypy==2.5.0 pytest==9.2.0
"$tools/bin/ruff" check --no-cache .
"$tools/bin/ruff" format --no-cache --check src tests backend.py
"$tools/bin/ruff" check --no-cache --config pyproject.toml ../bench/clients/python ../scripts/manual ../crates/tenure-seckill/tests
"$tools/bin/ruff" format --no-cache --check --config pyproject.toml ../bench/clients/python ../scripts/manual
"$tools/bin/mypy" --cache-dir "$tools/cache" src backend.py ../scripts/manual
"$tools/bin/mypy" --cache-dir "$tools/cache" --platform darwin src
