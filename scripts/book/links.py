"""An mdBook preprocessor that points the links that leave docs/ at the repository, since the site lacks those files."""

import json
import posixpath
import re
import sys


def rewrite(items: list, repository: str) -> None:
    for chapter in (item["Chapter"] for item in items if "Chapter" in item):
        directory = posixpath.dirname(f"docs/{chapter['path']}")

        def absolute(link: re.Match) -> str:
            path = posixpath.normpath(f"{directory}/{link[0]}")
            return link[0] if path.startswith("docs/") else f"{repository}/blob/main/{path}"

        chapter["content"] = re.sub(r"(?<=\]\()\.\./[^)]+", absolute, chapter["content"])
        rewrite(chapter["sub_items"], repository)


if __name__ == "__main__" and "supports" not in sys.argv:
    context, book = json.load(sys.stdin)
    rewrite(book["items"], context["config"]["output"]["html"]["git-repository-url"])
    json.dump(book, sys.stdout)
