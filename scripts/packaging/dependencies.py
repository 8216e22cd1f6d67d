"""The third-party code in the binary, as licence notices and as an SBOM.

The list comes from `cargo tree`, which resolves features as the build does. Cargo.lock and `cargo metadata` describe
the whole workspace, and dist's own SBOM omits the feature `full`.
"""

import collections
import json
import re
import urllib.parse
from pathlib import Path

from project import DIST, HERE, LICENSE, ROOT, VERSION, manifest, run

CONSOLE_NOTICE = ROOT / "node/server/src/admin/console/vendor/THIRD-PARTY.txt"
NOTICE_NAME = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)


def crates() -> list[dict]:
    """Cargo's metadata of the third-party crates that are linked for any target."""
    options = ["--locked", *(f"--features=everlog-cli/{feature}" for feature in DIST["features"])]
    tree = ["cargo", "tree", *options, "--package=everlog-cli", "--edges=normal,no-proc-macro", "--prefix=none"]
    lines = run(*tree, *(f"--target={target}" for target in DIST["targets"]))
    linked = set(re.findall(r"^(\S+) v(\S+)", lines, re.MULTILINE))
    packages = json.loads(run("cargo", "metadata", *options, "--format-version=1"))["packages"]
    return [crate for crate in packages if crate["source"] and (crate["name"], crate["version"]) in linked]


def notices() -> str:
    """Each distinct notice once, below the names of the components that it applies to."""
    components = collections.defaultdict(set)
    components[(HERE / "NOTICE").read_text()].add("The Web UI and the standard libraries")
    components[(ROOT / "proto/NOTICE").read_text()].add("The API definitions")
    components[CONSOLE_NOTICE.read_text()].add("The console")
    for crate in crates():
        # Subdirectories have the notices of bundled C code, such as jemalloc.
        files = sorted(Path(crate["manifest_path"]).parent.rglob("*"))
        texts = [file.read_text(errors="replace") for file in files if NOTICE_NAME.match(file.name) and file.is_file()]
        authors = ", ".join(crate["authors"]) or "its contributors"
        for text in texts or [f"By {authors}. The crate has no licence file; see {crate['repository']}."]:
            components[text.strip()].add(f"{crate['name']} {crate['version']} ({crate['license']})")
    sections = ("\n".join(["=" * 80, *sorted(names), "=" * 80, "", text]) for text, names in components.items())
    return "\n\n".join(["Everlog contains the following third-party software.", *sections]) + "\n"


def component(ecosystem: str, name: str, version: str, licence: str) -> dict:
    return {
        "type": "library",
        "name": name,
        "version": version,
        "purl": f"pkg:{ecosystem}/{name}@{urllib.parse.quote(version)}",
        # Old crates separate alternatives with a slash.
        "licenses": [{"expression": re.sub(r" ?/ ?", " OR ", licence)}],
    }


def sbom() -> str:
    """A CycloneDX document with the crates and the Web UI."""
    checksums = {(it["name"], it["version"]): it.get("checksum") for it in manifest("Cargo.lock")["package"]}
    components = [
        component("cargo", crate["name"], crate["version"], crate["license"])
        | {"hashes": [{"alg": "SHA-256", "content": checksums[crate["name"], crate["version"]]}]}
        for crate in crates()
    ]
    web_ui = re.search(r'UI_VERSION: &str = "(.+)"', (ROOT / "node/server/src/ui/bundle.rs").read_text())[1]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": component("cargo", "everlog-cli", VERSION, LICENSE) | {"type": "application"}},
        "components": [*components, component("github", "temporalio/ui", f"v{web_ui}", "MIT")],
    }
    return json.dumps(document, indent=2) + "\n"
