"""No page installs Everlog by a name that is not ours yet: whoever registered it would run code for the reader."""

import re

import pytest
from support import ROOT, run

pytestmark = pytest.mark.short
# Rust files count for their documentation and their error messages.
PAGES = ("*.md", "*.rs", "action.yml", "scripts/packaging/*.yaml", "scripts/packaging/*.txt")
RELEASE_PROCEDURE = "docs/internals/releasing.md"
# Further arguments of the same command, and then one of our names, but not as part of a path or a file name.
NAME = r"""( +[^\s`;&|#]+)*? +["']?@?everlog(-[a-z]+)*(?![\w/*-]|\.\w)"""
# Each pattern, with an instruction that it must find.
INSTALLS = {
    rf"\b(pip[3x]?|uv( tool)?|poetry) (install|add){NAME}": "pip install temporalio everlog==0.1",
    rf"\b(npm|pnpm|yarn|bun) (install|add|i){NAME}": "npm install --save-dev everlog",
    rf"\b(npx|uvx|pipx run){NAME}": "npx everlog dev",
    rf"\b(brew|apt|apt-get|dnf) install{NAME}": "brew install everlog",
    rf"\bcargo (add|b?install)(?![^`\n]*--(path|git)){NAME}": "cargo add everlog-client",
    r'\beverlog(-\w+)+ *= *("[\d^~=*]|\{(?![^}]*\b(path|workspace)\b))': 'everlog-client = { version = "0.1" }',
    rf"\b(docker|podman) (pull|run)(?!.*localhost/everlog){NAME}": "docker run --rm everlog:0.1.0",
    r"\b(image|repository): everlog\b": "image: everlog:0.1.0",
    r"(helm repo add|oci://).*everlog": "helm install everlog oci://example.com/charts/everlog",
    r"(?<!github\.com/)\beverlog-dev/": "uses: everlog-dev/everlog@v0.1.0",
    r"\beverlog-dev/\S*/(download|archive|raw)/": "https://github.com/everlog-dev/everlog/releases/download/v0.1.0",
    r"\bgit\b.*\beverlog-dev/": "git clone https://github.com/everlog-dev/everlog",
}


def installs(text: str) -> list[str]:
    text = text.replace("\\\n", " ")
    lines = [line for line in text.splitlines() if "everlog" in line]
    return [line for line in lines if any(re.search(pattern, line) for pattern in INSTALLS)]


def test_each_pattern_finds_its_example():
    for pattern, example in INSTALLS.items():
        assert re.search(pattern, example), example


def test_no_page_installs_an_unpublished_name():
    # The full run is root's, in a clone that may belong to another user.
    listed = run("git", "-c", f"safe.directory={ROOT}", "ls-files", *PAGES, cwd=ROOT).splitlines()
    found = {page: installs((ROOT / page).read_text()) for page in listed}
    assert found.pop(RELEASE_PROCEDURE), "the search misses the instructions for published packages"

    lines = [f"{page}: {line}" for page in found for line in found[page]]
    assert not lines, "\n".join(lines)
