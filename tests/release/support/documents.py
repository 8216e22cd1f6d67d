"""The code blocks of README.md and docs/, for the tests that run them.

Sample output and diagrams have the language `text`. Every other block follows a comment, which readers do not see:

    <!-- test: FUNCTION -->          a test or fixture of tests/release, which takes it with `blocks_of`
    <!-- test: FILE::FUNCTION -->    a test of another suite
    <!-- untested: REASON -->        reported as a skipped test
"""

import contextlib
import dataclasses
import re

from markdown_it import MarkdownIt

from . import ROOT

COMMENT = re.compile(r"\s*<!-- (?:test: (?P<test>\S+)|untested: (?P<untested>.+?)) -->\s*", re.DOTALL)


@dataclasses.dataclass(frozen=True)
class Block:
    document: str
    line: int
    language: str
    text: str
    test: str | None = None
    untested: str | None = None

    def __str__(self) -> str:
        return f"{self.document}:{self.line}"


def documents() -> list[str]:
    return ["README.md", *sorted(str(path.relative_to(ROOT)) for path in ROOT.glob("docs/**/*.md"))]


def blocks(document: str) -> list[Block]:
    """All blocks of a document, whose path is relative to the repository."""
    tokens = MarkdownIt().parse((ROOT / document).read_text())
    found = []
    for before, token in zip([None, *tokens], tokens):
        if token.type in ("fence", "code_block"):
            comment = before and COMMENT.fullmatch(before.content)
            named = comment.groupdict() if comment else {}
            found.append(Block(document, token.map[0] + 1, token.info, token.content, **named))
    return found


@contextlib.contextmanager
def blocks_of(document: str, test: str):
    """Yields `take`, for the blocks that name `test`. Fails at the end if one of them was not taken."""
    remaining = [block for block in blocks(document) if block.test == test]

    def take(containing: str, replace: dict | None = None) -> str:
        """The text of the first remaining block with `containing` in it. Each key of `replace` must occur in it."""
        block = next((block for block in remaining if containing in block.text), None)
        assert block, f"{document} has no further block for {test} with {containing!r}"
        remaining.remove(block)
        text = block.text
        for old, new in (replace or {}).items():
            assert old in text, f"{block} does not contain {old!r}"
            text = text.replace(old, str(new))
        return text

    yield take
    assert not remaining, f"{test} does not run {', '.join(map(str, remaining))}"
