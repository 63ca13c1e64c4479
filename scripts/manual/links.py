"""An mdBook preprocessor for the links that lead out of docs/.

The pages link to files of the repository, so that they can be read there. The changelog and the security policy
become chapters. A link to any other file leads to SOURCE_URL, or becomes text with the file's path if that is not set.
"""

from __future__ import annotations

import json
import os
import posixpath
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

# The titles of the files outside docs/ that become chapters.
PROJECT_PAGES = {"CHANGELOG.md": "Changelog", "SECURITY.md": "Security"}
# A code block is matched first, so that nothing in it counts as a link.
CODE_OR_LINK = re.compile(r"```.*?```|\[(?P<text>[^]\n]*)\]\((?P<path>[^):#]+)(?P<anchor>#[^)]*)?\)", re.DOTALL)


def place_in_book(file: str) -> str | None:
    """Returns the path in the book of a file in the repository, if the book contains it."""
    if file == "docs/README.md":
        return "index.md"
    if file in PROJECT_PAGES:
        return file.lower()
    is_in_book = file.startswith("docs/") and not file.startswith("docs/internals/")
    return file.removeprefix("docs/") if is_in_book else None


def rewrite(content: str, page: str) -> str:
    """Adapts the links of `page`, which is a path in the repository."""

    def adapt(link: re.Match[str]) -> str:
        if link["path"] is None:
            return link[0]
        text, anchor = link["text"], link["anchor"] or ""
        file = posixpath.normpath(posixpath.join(posixpath.dirname(page), link["path"]))
        if place := place_in_book(file):
            folder = posixpath.dirname(place_in_book(page) or "")
            return f"[{text}]({posixpath.relpath(place, folder or '.')}{anchor})"
        if source := os.environ.get("SOURCE_URL"):
            return f"[{text}]({source.rstrip('/')}/{file}{anchor})"
        return f"`{file}`" if file.endswith(text.strip("`/")) else f"{text} (`{file}`)"

    return CODE_OR_LINK.sub(adapt, content)


def chapters(items: list[Any]) -> Iterator[dict[str, Any]]:
    for item in items:
        if isinstance(item, dict) and "Chapter" in item:
            yield item["Chapter"]
            yield from chapters(item["Chapter"]["sub_items"])


def main() -> None:
    context, book = json.load(sys.stdin)
    for chapter in chapters(book["items"]):
        if chapter["source_path"]:
            chapter["content"] = rewrite(chapter["content"], f"docs/{chapter['source_path']}")
    book["items"].append({"PartTitle": "Project"})
    for file, title in PROJECT_PAGES.items():
        content = rewrite(Path(context["root"], file).read_text(encoding="utf-8"), file)
        path = place_in_book(file)
        chapter = {"name": title, "content": content, "path": path, "sub_items": [], "parent_names": []}
        book["items"].append({"Chapter": chapter})
    json.dump(book, sys.stdout)


# mdBook first asks with the argument `supports` whether a renderer is supported, and all are.
if __name__ == "__main__" and len(sys.argv) == 1:
    main()
