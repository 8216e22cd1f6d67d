"""The README's quick start, the tutorials and the other programs of the documents, each from an empty directory."""

import contextlib
import os
import pathlib
import re
import sys
import textwrap

from harness.environment import cache_dir
from playwright.sync_api import expect, sync_playwright
from support import ROOT, tools
from support.documents import blocks, blocks_of
from support.terminal import READY, terminal  # noqa: F401  (a fixture)
from ui import FLAGS

INSTALLED = "/usr/local/bin/everlog"


def test_quick_start(terminal):
    """The README's examples, with Cargo in this checkout."""
    # The isolated terminal cannot download, and its timeouts are too short for a build.
    terminal.run(f"cd {ROOT}; cargo test --no-run --test cluster; cargo build --bin everlog --example hello")
    terminal.run(f"python -m venv {terminal.home}/venv; source {terminal.home}/venv/bin/activate")

    with blocks_of("README.md", "test_quick_start") as take:
        install_sdk, run_python = take("pip install").splitlines()
        terminal.run(install_sdk)
        terminal.isolate()
        assert "1 passed" in terminal.run(take("--test cluster"))

        assert len(re.findall(r"^node \d pid", terminal.start(take("dev --nodes 3"), until=READY), re.MULTILINE)) == 3
        terminal.poll(take("cluster status"), until="(?s)( ready .*){3}")
        assert "Hello, world!" in terminal.run(take("--example hello"))

        terminal.run(f"cd {terminal.home}")
        terminal.save("hello.py", take("import"))
        assert "Hello, world!" in terminal.run(run_python)


def test_chaos_tutorial(terminal, everlog):
    terminal.install(everlog, "everlog")
    with blocks_of("docs/chaos.md", "test_chaos_tutorial") as take:
        terminal.run(take("cd shop"))
        program = take("import uuid")
        terminal.save("billing.py", program)
        terminal.save("test_billing.py", take("import asyncio"))
        terminal.isolate()

        report = terminal.run(f"{take('chaos -- pytest').strip()} || test $? = 1")
        assert re.search(r"^1\. Only because an activity ran again: .* `charge` runs twice", report, re.M), report
        repeat = re.search("^ +repeat +(.*)", report, re.MULTILINE)[1]
        assert "assert 6500 == " in terminal.run(f"{repeat} || test $? = 1")

        terminal.save("billing.py", re.sub(r"    key = .*\n", take("key ="), program))
        command = take("--runs")
        assert "chaos: all 3 runs passed" in terminal.run(command)

        job = take("jobs:")
        assert f"run: {command}" in job
        terminal.save("chaos.yml", job)
        terminal.run(f"{sys.executable} -m check_jsonschema --builtin-schema vendor.github-workflows chaos.yml")


def test_chaos_guide(terminal, everlog):
    terminal.install(everlog, "everlog")
    terminal.run(f"export PYTHONPATH={ROOT}/tests/conformance PYTHONDONTWRITEBYTECODE=1")
    start = "import asyncio\nfrom chaos.bugs import main\n"
    terminal.save("worker.py", f"{start}asyncio.run(main('worker'))")
    terminal.save("test_it.py", f"{start}def test_it(): asyncio.run(main('worker_memory', 'fixed', 'client'))")
    terminal.save("bin/pytest", "#!/bin/sh\nexec python -m pytest")
    terminal.run("chmod +x bin/pytest")
    terminal.isolate()

    with blocks_of("docs/chaos.md", "test_chaos_guide") as take:
        assert "kill-worker" in terminal.run(take("--worker"))
        terminal.save("test_it.py", f"{start}def test_it(): asyncio.run(main('no_key', 'fixed'))")
        assert "chaos: passed" in terminal.run("everlog chaos -- pytest")
        terminal.start(take("dev --chaos"), until=READY)
        terminal.run("TEMPORAL_ADDRESS=127.0.0.1:7233 python -m chaos.bugs no_key fixed", until="`charge` runs twice")


def web_ui(document: str) -> str:
    return re.search("Web UI at <(.*?)>", (ROOT / document).read_text())[1]


def see_completed(terminal, url: str, workflow: str, result: str) -> None:
    chromium = terminal.wrapped(os.environ.get("CHROMIUM") or tools.system("chromium", "chromium"))
    with sync_playwright() as driver:
        page = driver.chromium.launch(executable_path=chromium, args=FLAGS).new_page()
        page.set_default_timeout(180_000)
        page.goto(url)
        page.get_by_role("row").filter(has_text="Completed").get_by_role("link", name=workflow).click()
        expect(page.locator("body")).to_contain_text(result, timeout=180_000)


@contextlib.contextmanager
def tutorial(language: str, terminal, everlog: pathlib.Path):
    """Lets the caller build the project, and then follows the steps that all languages share."""
    document = "docs/tutorial.md"
    why, result = (block.text.strip() for block in blocks(document) if block.language == "text")
    terminal.install(everlog, "everlog")
    with blocks_of(document, f"test_{language}_tutorial") as take:
        terminal.run(take("cd orders"))
        yield take
        terminal.isolate()
        terminal.run(f"shopt -s expand_aliases; {take('alias orders')}")

    with blocks_of(document, "tutorial") as take:
        # The binary under test may lack the Web UI that the packages have.
        terminal.run("everlog ui install")
        terminal.run(take("everlog dev"), until=READY)
        terminal.run(take("start"), until="Charged for a book")
        waiting = re.search("for a signal.*", why)[0]
        terminal.poll(take("everlog why"), until=re.escape(waiting))
        terminal.run(take("kill -9"), until=READY)
        resumed = terminal.run(take("ship"))
        assert result in resumed and "Charged" not in resumed
        see_completed(terminal, web_ui(document), "order-1", result)
        terminal.run(take("kill"))


def test_python_tutorial(terminal, everlog):
    with tutorial("python", terminal, everlog) as take:
        terminal.save("orders.py", take("import"))


def test_typescript_tutorial(terminal, everlog):
    tools.system("npm", "npm")
    with tutorial("typescript", terminal, everlog) as take:
        for file, function in ("activities.ts", "charge"), ("workflows.ts", "order"), ("main.ts", "main"):
            terminal.save(file, take(f"function {function}"))
        terminal.run(take("tsc"))


def test_go_tutorial(terminal, everlog):
    tools.system("go", "golang")
    # As in the conformance suite, so that both use the same compiled packages.
    terminal.run("export CGO_ENABLED=0")
    with tutorial("go", terminal, everlog) as take:
        terminal.save("main.go", take("package main"))
        terminal.run(take("go build"))


def test_java_tutorial(terminal, everlog):
    tools.system("mvn", "maven")
    with tutorial("java", terminal, everlog) as take:
        terminal.save("pom.xml", take("<project>"))
        terminal.save("Orders.java", take("class Orders"))
        terminal.run(take("javac"))


def test_rust_tutorial(terminal, everlog):
    with tutorial("rust", terminal, everlog) as take:
        depend_on_checkout(terminal, take("everlog-client"))
        terminal.save("src/main.rs", take("fn main"))
        terminal.run(take("cargo build"))


def depend_on_checkout(terminal, dependencies: str) -> None:
    """Completes a new Cargo project. All projects enable the same features, to share one cached build."""
    features = '[features]\ndefault = ["everlog-client/compression", "everlog-client/encryption", "everlog-client/tls"]'
    dependencies = dependencies.replace("../everlog", str(ROOT))
    terminal.save("Cargo.toml", f"{dependencies}{features}\n", append=True)
    terminal.run(f"cp {ROOT}/Cargo.lock .")
    terminal.run(f"export CARGO_TARGET_DIR={cache_dir()}/documents-target")
    terminal.run("export CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0")


RUST_GUIDE = """
use everlog_client::{codec::{Compression, Encryption}, prelude::*};
%(workflow)s
#[tokio::main]
async fn main() -> Result<()> {
    let (key, secret) = (String::from("key"), [7; 32]);
    %(connect)s
    let calls = async { %(calls)s Result::<()>::Ok(()) };
    Worker::new(&client, client.queue()).workflow(account).run_during(calls).await?
}
"""


def test_rust_guide(terminal, everlog):
    terminal.install(everlog, "everlog")
    terminal.run("cargo new guide; cd guide")
    depend_on_checkout(terminal, next(it.text for it in blocks("docs/tutorial.md") if it.language == "toml"))
    with blocks_of("docs/rust.md", "test_rust_guide") as take:
        workflow, calls = take("fn account").split("\n\n")
        connect = take("Client::connect", {"cluster.example.com": "localhost"})
    terminal.save("src/main.rs", RUST_GUIDE % {"workflow": workflow, "connect": connect, "calls": calls})
    terminal.run("cargo build; everlog cert node node localhost")
    terminal.isolate()
    tls = "--set api.tls.certificate=certs/node.pem --set api.tls.key=certs/node.key"
    terminal.start(f"everlog dev --namespace billing {tls}", until=READY)
    terminal.run("SSL_CERT_FILE=certs/ca.pem cargo run")


def test_python_test_environments(terminal, everlog):
    with blocks_of("docs/testing.md", "test_python_test_environments") as take:
        body = take("start_local", {INSTALLED: everlog}) + "await skipping.sleep(86400)\nawait local.shutdown()\n"
    # A thread of the SDK can abort an interpreter that exits normally right after a call.
    body = textwrap.indent(f"{body}os._exit(0)", "    ")
    terminal.save("main.py", f"import asyncio, os\nasync def main():\n{body}\nasyncio.run(main())")
    terminal.isolate()
    terminal.run("python main.py")


def test_typescript_test_environment(terminal, everlog):
    tools.system("npm", "npm")
    terminal.run(f"cp {ROOT}/tests/conformance/sdk/typescript/package*.json .; npm ci")
    with blocks_of("docs/testing.md", "test_typescript_test_environment") as take:
        terminal.save("main.mjs", take("import", {INSTALLED: everlog}) + "await env.sleep('1d'); await env.teardown();")
    terminal.isolate()
    terminal.run("node main.mjs")
