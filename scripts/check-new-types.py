"""Checks that each public type that a release did not have can still grow.

    python3 scripts/check-new-types.py CURRENT.json RELEASED.json

Both files are rustdoc's JSON for one crate. A struct or an enum can grow if it is `#[non_exhaustive]`. A struct also can if
it has a private field. `check-semver.sh` runs this script.
"""

import json
import sys
from typing import Any

Item = dict[str, Any]

# Released types that have a new name. Their earlier names remain as aliases.
RENAMED = {
    "Promises": "Guarantees",
    "Claim": "AcquireRequest",
    "Doubt": "LossHints",
    "Stake": "LockEntry",
}


def read_crate(path: str) -> Item:
    with open(path, encoding="utf-8") as file:
        return json.load(file)


def public_types(crate: Item) -> dict[str, Item]:
    """Returns the structs and enums that programs can name, by their paths. Hidden items are left out."""
    index = crate["index"]
    types = {}
    modules = [("", index[str(crate["root"])])]
    while modules:
        prefix, module = modules.pop()
        for item in (index[str(number)] for number in module["inner"]["module"]["items"]):
            if item["visibility"] != "public" or is_hidden(item):
                continue
            name = item["name"]
            if "use" in item["inner"]:
                name = item["inner"]["use"]["name"]
                item = index.get(str(item["inner"]["use"]["id"]), {"inner": {}})
            if "module" in item["inner"]:
                modules.append((f"{prefix}{name}::", item))
            elif "struct" in item["inner"] or "enum" in item["inner"]:
                types[prefix + name] = item
    return types


def is_hidden(item: Item) -> bool:
    return "#[doc(hidden)]" in json.dumps(item["attrs"])


def can_grow(item: Item, index: dict[str, Item]) -> bool:
    if "non_exhaustive" in item["attrs"]:
        return True
    kind = item["inner"].get("struct", {}).get("kind")
    if not isinstance(kind, dict):
        return False
    fields = kind["plain"]["fields"] if "plain" in kind else kind["tuple"]
    return any(index[str(field)]["visibility"] != "public" for field in fields)


def main() -> int:
    current, released = map(read_crate, sys.argv[1:])
    # A released type may be exported under a new path, and must stay as it is.
    known = {RENAMED.get(item["name"], item["name"]) for item in public_types(released).values()}
    status = 0
    for path, item in sorted(public_types(current).items()):
        if item["name"] not in known and not can_grow(item, current["index"]):
            print(f"the new type {path} must be #[non_exhaustive] or have a private field", file=sys.stderr)
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main())
