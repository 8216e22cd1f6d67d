"""Every code block has a test, and every link a target."""

import re

import pytest
from support import ROOT, run, tools
from support.documents import blocks, blocks_of, documents

pytestmark = pytest.mark.short
BLOCKS = [block for document in documents() for block in blocks(document) if block.language != "text"]


def test_every_block_names_a_test_that_exists():
    modules = [path.read_text() for path in ROOT.glob("tests/release/**/*.py")]
    readers = "".join(module for module in modules if "blocks_of(" in module)

    def exists(test: str) -> bool:
        file, _, function = test.rpartition("::")
        return bool(re.search(rf"\b(def|fn) {function}\(", (ROOT / file).read_text() if file else readers))

    orphans = [str(block) for block in BLOCKS if not (exists(block.test) if block.test else block.untested)]
    assert not orphans, f"no test runs {', '.join(orphans)}; see support/documents.py"


def stable_id(block) -> str:
    """The page and the first word of a block. Unlike its line, they survive an edit elsewhere on the page."""
    return f"{block.document}-{block.text.split()[0]}"


@pytest.mark.parametrize("block", [block for block in BLOCKS if block.untested], ids=stable_id)
def test_untested_block(block):
    pytest.skip(block.untested)


def test_the_guides_quote_the_tests_of_the_kit():
    for document, example in (("docs/testing.md", "subscription"), ("docs/chaos.md", "payment")):
        with blocks_of(document, "test_the_guides_quote_the_tests_of_the_kit") as take:
            assert take("env.") in (ROOT / f"node/testing/tests/examples/guide/{example}.rs").read_text()


def test_the_site_has_every_page():
    listed = re.findall(r"\]\((.*)\)", (ROOT / "docs/SUMMARY.md").read_text())
    assert {f"docs/{page}" for page in listed} == set(documents()) - {"README.md", "docs/SUMMARY.md"}


def test_links_of_the_sources():
    check_links(*documents(), *ROOT.glob("*.md"), *ROOT.glob("tests/*/*.md"))


def test_links_of_the_site(tmp_path):
    with blocks_of("docs/internals/testing.md", "test_links_of_the_site") as take:
        command = take("build", {"mdbook": tools.conda("mdbook", "mdbook=0.5.2")})
    run(*command.split(), "--dest-dir", tmp_path, cwd=ROOT)
    repository = re.search('git-repository-url = "(.*)"', (ROOT / "book.toml").read_text())[1]
    check_links("--root-dir", tmp_path, "--remap", f"{repository}/blob/main {ROOT.as_uri()}", f"{tmp_path}/**/*.html")


def check_links(*arguments):
    run(tools.conda("lychee", "lychee=0.23.0"), "--offline", "--include-fragments", *arguments, cwd=ROOT)
