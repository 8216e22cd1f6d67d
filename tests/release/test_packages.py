"""Installs each artifact of a release as the documents say, and runs it."""

import hashlib
import json
import os
import pathlib
import platform
import re
import shutil
import sys
import tarfile
import tomllib

import pytest
import yaml
from harness.environment import cache_dir
from support import ROOT, eventually, run, tools
from support.disposable import DisposableMachine, disposable_machine
from support.documents import blocks, blocks_of
from support.terminal import READY, Terminal

INSTALL = "docs/install.md"
# The page with the instructions for published packages.
PUBLISHED = "docs/internals/releasing.md"
VERSION = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
DIST = tomllib.loads((ROOT / "dist-workspace.toml").read_text())["dist"]
RELEASE = f"https://github.com/everlog-dev/everlog/releases/download/v{VERSION}"
MIRROR = "http://127.0.0.1:8000"
STEM = f"everlog-{platform.machine()}-unknown-linux-musl"
ARCHIVE = f"{STEM}.tar.gz"
CURL = "curl --fail --silent --show-error"


@pytest.fixture(scope="module")
def web_ui(request, everlog, tmp_path_factory) -> pathlib.Path | None:
    """A data directory with the installed Web UI, if the binary is declared to have none."""
    if not request.config.getoption("--without-web-ui"):
        return None
    data = tmp_path_factory.mktemp("data")
    temporal = pathlib.Path(sys.executable).with_name("temporal")
    run(everlog, "ui", "install", "--temporal", temporal, env=os.environ | {"XDG_DATA_HOME": str(data)})
    return data


@pytest.fixture
def machine(packages, web_ui, tmp_path):
    """A machine that serves the artifacts from its directory `mirror`, in place of GitHub and the registries."""
    tools.system("curl", "curl")
    shutil.copytree(packages, tmp_path / "mirror", copy_function=os.symlink)
    with disposable_machine(tmp_path) as machine:
        machine.env |= {"EVERLOG_DOWNLOAD_URL": MIRROR, "npm_config_registry": MIRROR}
        machine.env |= {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": MIRROR}
        if web_ui:
            # The user of the Debian package must be able to read it too.
            machine.env["XDG_DATA_HOME"] = "/var/tmp/data"
            machine.run(f"cp -R {web_ui} $XDG_DATA_HOME; chmod -R a+rX $XDG_DATA_HOME")
        machine.run("python -m http.server --bind 127.0.0.1 --directory mirror 8000 > mirror.log 2>&1 &")
        eventually(lambda: machine.run(f"{CURL} {MIRROR}"), "the mirror")
        yield machine


def check_serves(machine: DisposableMachine, script: str):
    """Runs a script that ends in `everlog dev`. Starts a workflow, and loads it from the printed URL of the Web UI."""
    server, output = machine.start(script), ""
    while (line := server.stdout.readline()) != "ready\n":
        assert line, f"exited before it was ready:\n{output}"
        output += line
    url = re.search(r"^web ui +(\S+)", output, re.MULTILINE)[1]
    entry = re.search(r"/_app/immutable/entry/[\w.-]+\.js", machine.run(f"{CURL} {url}"))[0]
    assert "export" in machine.run(f"{CURL} {url}{entry}")
    machine.run("temporal workflow start --type Greeting --task-queue hello --workflow-id hello")
    assert "Greeting" in machine.run(f"{CURL} {url}/api/v1/namespaces/default/workflows/hello")
    return server


def check_notices(machine: DisposableMachine, path: str):
    notices = machine.run(f"cat {path}")
    # The Web UI, the console, a crate, the C code of jemalloc, and musl.
    for owner in "2022 Temporal Technologies", "Leon Sorokin", "Tokio Contributors", "Jason Evans", "Rich Felker":
        assert owner in notices


def corrupt_archive(machine: DisposableMachine):
    """Changes the timestamp in the gzip header, which only a checksum of the file detects."""
    path = machine.home / "mirror" / ARCHIVE
    content = bytearray(path.read_bytes())
    content[4] ^= 1
    path.unlink()
    path.write_bytes(content)


def publish_to_npm(machine: DisposableMachine, directory: str = "."):
    """Makes the mirror a registry of the npm packages in one of its directories."""
    tools.system("npm", "npm")
    mirror = machine.home / "mirror"
    for path in (mirror / directory).glob("*.tgz"):
        manifest = json.loads(run("tar", "-xOf", path, "package/package.json"))
        versions = {VERSION: manifest | {"dist": {"tarball": f"{MIRROR}/{path.relative_to(mirror)}"}}}
        index = mirror / manifest["name"]
        index.parent.mkdir(exist_ok=True)
        index.write_text(json.dumps({"name": manifest["name"], "dist-tags": {"latest": VERSION}, "versions": versions}))
    (machine.home / "package.json").write_text("{}")


@pytest.fixture(scope="module")
def git_url() -> str:
    """A repository with one commit of the working tree. The checkout itself may have changes, or no history.

    Cargo caches sources and builds by URL and commit, so both stay the same as long as the files do.
    """
    repository = cache_dir() / "install-repository"
    env = dict(os.environ)
    for role in "AUTHOR", "COMMITTER":
        env |= {f"GIT_{role}_NAME": "Test", f"GIT_{role}_EMAIL": "test@example.com", f"GIT_{role}_DATE": "@0 +0000"}

    def git(*arguments: str) -> str:
        return run("git", "--git-dir", repository, "--work-tree", ROOT, *arguments, cwd=ROOT, env=env).strip()

    run("git", "init", "--bare", repository)
    git("read-tree", "--empty")
    git("add", "--all")
    git("update-ref", "HEAD", git("commit-tree", "--no-gpg-sign", "-m", "Everlog", git("write-tree")))
    return repository.as_uri()


def check_install_is_complete(terminal: Terminal, git_url: str):
    """The `everlog` in the terminal's `bin` runs the demo, and a new project runs the README's workflow on it."""
    assert terminal.run("command -v everlog") == f"{terminal.home}/bin/everlog\n"
    assert "Set conf value: narenas:2" in terminal.run("_RJEM_MALLOC_CONF=confirm_conf:true everlog --version 2>&1")
    [program] = [it.text for it in blocks("README.md") if it.language == "rust" and "fn main" in it.text]
    terminal.run("cargo new hello; cd hello")
    terminal.run(f"cargo add everlog-client --git {git_url}; cargo add tokio --features macros,rt-multi-thread")
    terminal.save("src/main.rs", program)
    terminal.run(f"export CARGO_TARGET_DIR={cache_dir()}/install-target")
    terminal.run("export CARGO_PROFILE_DEV_DEBUG=false CARGO_INCREMENTAL=0; cargo build")

    terminal.isolate()
    assert "Nothing is missing" in terminal.run("everlog demo --seconds 6 --kills 1")
    terminal.start("everlog dev", until=READY)
    assert "Hello, world!" in terminal.run("cargo run")


# It compiles an optimized server.
@pytest.mark.timeout(6600)
def test_install_from_git(terminal, git_url):
    with blocks_of(INSTALL, "test_install_from_git") as take:
        terminal.run(take("cargo install", {"URL": f"{git_url} --root {terminal.home}"}))
    commit = run("git", "ls-remote", git_url, "HEAD")[:12]
    assert commit in terminal.run("everlog --version")
    check_install_is_complete(terminal, git_url)


def test_install_from_a_package(terminal, packages, git_url):
    terminal.run(f"tar -xf {packages / ARCHIVE}; install {STEM}/everlog bin")
    check_install_is_complete(terminal, git_url)


def test_archive(machine):
    with blocks_of(PUBLISHED, "test_archive") as take:
        machine.run(take("tar", {RELEASE: MIRROR, "sudo ": "", "x86_64": platform.machine()}))
    with blocks_of(INSTALL, "test_archive") as take:
        machine.run('rm "$(command -v everlog)"')
        machine.run(take("tar", {"target/distrib": "mirror", "sudo ": "", "x86_64": platform.machine()}))
        machine.run(take("completion"))
    machine.run("test -s .local/share/man/man1/everlog.1; source .bashrc; complete -p everlog")
    check_notices(machine, f"{STEM}/THIRD-PARTY.txt")
    check_serves(machine, "everlog dev")


@pytest.mark.needs_release_build
def test_binary_needs_no_other_file(machine):
    machine.run(f"tar -xf mirror/{ARCHIVE} {STEM}/everlog")
    check_serves(machine, f"chroot {STEM} /everlog dev --data-dir /data")


def test_installer(machine):
    with blocks_of(PUBLISHED, "test_installer") as take:
        check_serves(machine, take("curl", {RELEASE: MIRROR}))
    assert machine.run("source .profile; command -v everlog") == f"{machine.home}/.local/bin/everlog\n"


def test_installer_rejects_a_changed_archive(machine):
    corrupt_archive(machine)
    assert "checksum mismatch" in machine.run("sh mirror/everlog-installer.sh", code=1)


def test_debian_package(machine):
    cpu = run(tools.system("dpkg", "dpkg"), "--print-architecture").strip()
    # Container images configure dpkg to omit man pages.
    machine.run("rm -f /etc/dpkg/dpkg.cfg.d/* /var/lib/man-db/auto-update")
    with blocks_of(PUBLISHED, "test_debian_package") as take:
        machine.run(take("apt", {RELEASE: MIRROR, "sudo ": "", "amd64": cpu}))
    machine.run("dpkg --purge everlog; mkdir -p target/distrib; mv everlog_*.deb target/distrib")
    with blocks_of(INSTALL, "test_debian_package") as take:
        machine.run(take("apt", {"sudo ": "", "amd64": cpu}))
    machine.run("ls /usr/lib/systemd/system/everlog.service /usr/share/man/man1/everlog-dev.1.gz")
    check_notices(machine, "/usr/share/doc/everlog/copyright")

    machine.run("install -d -o everlog /var/lib/everlog")
    everlog = "setpriv --reuid everlog --regid everlog --clear-groups everlog"
    node = machine.start(f"echo $$; exec {everlog} server --config /etc/everlog/everlog.toml")
    eventually(lambda: machine.run("everlog cluster init"), "the node with the default configuration")
    eventually(lambda: machine.run("temporal operator namespace describe --namespace default"), "its API")
    machine.run(f"kill {node.stdout.readline()}")
    assert node.wait() == 0
    check_serves(machine, f"{everlog} dev")

    machine.run("dpkg --purge everlog; test ! -e /usr/bin/everlog; test ! -e /etc/everlog; id everlog")
    assert machine.run("ls /var/lib/everlog")


def test_wheel(machine):
    machine.run("python -m venv venv")
    machine.env["PATH"] = f"{machine.home}/venv/bin:{machine.env['PATH']}"
    with blocks_of(PUBLISHED, "test_wheel") as take:
        check_serves(machine, take("everlog dev"))
    machine.run("pip uninstall --yes everlog; test ! -e venv/bin/everlog")
    machine.run("pip download --dest target/distrib everlog")
    with blocks_of(INSTALL, "test_wheel") as take:
        machine.run(take(".whl"))
    check_notices(machine, "venv/lib/*/site-packages/everlog-*/licenses/THIRD-PARTY.txt")


def test_npm(machine):
    publish_to_npm(machine)
    with blocks_of(PUBLISHED, "test_npm") as take:
        check_serves(machine, take("npx"))
    check_notices(machine, "node_modules/@everlog-dev/*/THIRD-PARTY.txt")


def test_npm_launcher_forwards_signals_and_the_exit_code(machine):
    publish_to_npm(machine)
    machine.run("npm install --ignore-scripts everlog")
    machine.run("node_modules/.bin/everlog --no-such-option", code=2)
    server = check_serves(machine, "echo $$ > pid; exec node_modules/.bin/everlog dev")
    machine.run("kill $(cat pid)")
    assert server.wait() == 0


@pytest.mark.needs_release_build
def test_image(machine, packages):
    tools.system("podman", "podman")
    tools.system("buildah", "buildah")
    busybox = tools.system("busybox", "busybox-static")
    machine.env |= {"STORAGE_DRIVER": "vfs", "BUILDAH_ISOLATION": "chroot"}
    machine.run(f"""
        mkdir -p /var/lib/containers base/bin base/var/lib
        mount -t tmpfs tmpfs /var/lib/containers
        # crun rejects a machine with both versions of cgroups.
        if [ -d /sys/fs/cgroup/unified ]; then mount --bind /sys/fs/cgroup/unified /sys/fs/cgroup; fi
        mkdir -m 1777 base/tmp
        cp {busybox} base/bin
        chroot base /bin/busybox --install -s /bin
        tar -cC base . | podman import - localhost/base
    """)
    podman_run = "podman run --network=host --cgroups=disabled --ulimit=host"
    with blocks_of(INSTALL, "test_image") as take:
        build = {"docker build": "buildah build --build-arg BASE=localhost/base", "target/distrib": packages}
        machine.run(f"cd {ROOT}; " + take("docker build", build))
        dev = take("docker run", {"docker run": f"{podman_run} --name=everlog"})
    check_serves(machine, dev)
    inside = f"{podman_run} --rm --entrypoint= localhost/everlog:{VERSION}"
    assert machine.run(f"{inside} sh -c 'touch /var/lib/everlog/file && stat -c %u:%g file'") == "7233:7233\n"
    check_notices(machine, f"<({inside} cat /usr/share/doc/everlog/THIRD-PARTY.txt)")


def run_action(machine: DisposableMachine, **inputs: str) -> dict[str, str]:
    """Runs the steps of action.yml as a runner does, and returns its outputs."""
    action = yaml.safe_load((ROOT / "action.yml").read_text())
    assert action["inputs"]["version"]["default"] == VERSION
    context = {f"inputs.{name}": inputs.get(name, it["default"]) for name, it in action["inputs"].items()}
    context["github.action_repository"] = "everlog-dev/everlog"
    paths, outputs = machine.home / "paths", machine.home / "outputs"
    machine.env |= {"RUNNER_OS": "Linux", "RUNNER_ARCH": {"x86_64": "X64", "aarch64": "ARM64"}[platform.machine()]}
    machine.env |= {"RUNNER_TEMP": "/var/tmp", "GITHUB_PATH": str(paths), "GITHUB_OUTPUT": str(outputs)}
    for step in action["runs"]["steps"]:
        paths.write_text("")
        outputs.write_text("")
        machine.run(step["run"], **evaluate(step["env"], context))
        machine.env["PATH"] = ":".join([*paths.read_text().splitlines(), machine.env["PATH"]])
        context |= dict(f"steps.{step['id']}.outputs.{it}".split("=") for it in outputs.read_text().splitlines())
    return evaluate({name: it["value"] for name, it in action["outputs"].items()}, context)


def evaluate(expressions: dict[str, str], context: dict[str, str]) -> dict[str, str]:
    return {name: context[expression.strip("${ }")] for name, expression in expressions.items()}


def test_action(machine):
    with blocks_of(PUBLISHED, "test_action") as take:
        start, test = yaml.safe_load(take(f"everlog-dev/everlog@v{VERSION}"))["steps"]
    outputs = run_action(machine, **start["with"])
    assert outputs["address"] == "127.0.0.1:7233"
    assert "web ui" in machine.run(f"cat {outputs['log']}")
    (machine.home / "Makefile").write_text("test:\n\ttemporal workflow list --namespace orders\n")
    context = {f"steps.{start['id']}.outputs.{name}": value for name, value in outputs.items()}
    machine.run(test["run"], **evaluate(test["env"], context))
    assert run_action(machine, arguments="--nodes 3\n--port 9000\n")["address"] == "127.0.0.1:9000"


def test_action_reports_failures(machine):
    with pytest.raises(AssertionError, match="unexpected argument '--no-such-option'"):
        run_action(machine, arguments="--no-such-option")
    corrupt_archive(machine)
    with pytest.raises(AssertionError, match=f"{ARCHIVE}: FAILED"):
        run_action(machine)


def test_checksums_cover_all_artifacts(packages):
    verified = re.findall(r"(.+): OK", run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=packages))
    metadata = ("SHA256SUMS", "sha256.sum", ".sha256", "dist-manifest.json")
    assert set(verified) == {name for name in os.listdir(packages) if not name.endswith(metadata)}


@pytest.mark.needs_release_build
def test_sbom_lists_the_crates_in_the_binary(packages, everlog):
    syft = [tools.conda("syft", "syft=1.44.0"), "convert", packages / "everlog.cdx.json", "--output=json"]
    sbom = json.loads(run(*syft, env=os.environ | {"SYFT_CHECK_FOR_APP_UPDATE": "false"}))["artifacts"]
    # Panic messages have the paths of source files.
    linked = {it.decode() for it in re.findall(rb"/registry/src/[\w.-]+/([\w.+-]+)/", everlog.read_bytes())}
    assert linked and linked <= {f"{it['name']}-{it['version']}" for it in sbom}
    names = {it["name"] for it in sbom}
    assert "temporalio/ui" in names and "expect-test" not in names
    assert all(it["licenses"] for it in sbom)


def test_formula_names_the_archives(packages):
    run(tools.system("ruby", "ruby"), "-c", packages / "everlog.rb")
    formula = (packages / "everlog.rb").read_text()
    assert set(re.findall(r'url "(.+)"', formula)) == {f"{RELEASE}/everlog-{it}.tar.gz" for it in DIST["targets"]}
    checksums = {it.name: hashlib.sha256(it.read_bytes()).hexdigest() for it in packages.glob("*.tar.gz")}
    assert dict(re.findall(r'url ".+/(.+)"\s+sha256 "(.+)"', formula)) == checksums


@pytest.fixture
def repack(monkeypatch):
    monkeypatch.syspath_prepend(ROOT / "scripts/packaging")
    import repack

    return repack


ALLOCATOR, WEB_UI = "<jemalloc>", "2 _app/version.json\n{}"


def fake_archive(directory: pathlib.Path, target: str, binary: str):
    content = directory / "content"
    content.write_text(binary)
    with tarfile.open(directory / f"everlog-{target}.tar.gz", "w:gz") as archive:
        for name in "everlog", "LICENSE-APACHE", "LICENSE-MIT", "THIRD-PARTY.txt":
            archive.add(content, f"everlog-{target}/{name}")


@pytest.mark.short
@pytest.mark.parametrize(
    "binary, error",
    [
        pytest.param(ALLOCATOR, "lacks the Web UI", id="web-ui"),
        pytest.param(WEB_UI, "lacks optional features", id="jemalloc"),
        pytest.param(f"{ALLOCATOR}{WEB_UI} built without the Cargo feature", "lacks optional features", id="feature"),
    ],
)
def test_incomplete_binary_is_rejected(repack, tmp_path, binary, error):
    fake_archive(tmp_path, "aarch64-unknown-linux-musl", binary)
    with pytest.raises(SystemExit, match=error):
        repack.read_archive(tmp_path, "aarch64-unknown-linux-musl")


def test_each_platform_gets_its_binary(machine, repack, everlog):
    fakes = machine.home / "mirror/fakes"
    fakes.mkdir()
    for target in DIST["targets"]:
        fake_archive(fakes, target, ALLOCATOR + WEB_UI + target)
    repack.pack(fakes, everlog)
    publish_to_npm(machine, "fakes")
    for target, tag, npm in [
        ("aarch64-apple-darwin", "macosx_15_0_arm64", "--os=darwin --cpu=arm64"),
        ("aarch64-unknown-linux-musl", "manylinux_2_17_aarch64", "--os=linux --cpu=arm64"),
        ("x86_64-apple-darwin", "macosx_15_0_x86_64", "--os=darwin --cpu=x64"),
        ("x86_64-unknown-linux-musl", "musllinux_1_1_x86_64", "--os=linux --cpu=x64"),
    ]:
        machine.run(f"python -m pip install --no-deps --platform {tag} -t {target} everlog", PIP_FIND_LINKS=str(fakes))
        machine.run(f"npm install {npm} --prefix {target} everlog")
        for binary in "bin/everlog", "node_modules/@everlog-dev/*/everlog":
            assert machine.run(f"cat {target}/{binary}") == ALLOCATOR + WEB_UI + target
    assert "aarch64" in machine.run(f"dpkg-deb --fsys-tarfile {fakes}/*_arm64.deb | tar -xO ./usr/bin/everlog")


@pytest.fixture
def dist() -> str:
    cached = cache_dir() / f"tools/cargo-dist-{DIST['cargo-dist-version']}/bin"
    found = shutil.which("dist", path=f"{os.environ['PATH']}:{cached}")
    return found or pytest.skip("needs `dist`, which scripts/packaging/build.py installs")


def test_release_workflow_is_up_to_date(dist):
    run(dist, "generate", "--check", cwd=ROOT)


def test_calls_of_custom_jobs_are_valid(tmp_path):
    """Covers what .github/actionlint.yaml exempts, by writing the calls in the syntax that actionlint knows."""
    workflow = shutil.copytree(ROOT / ".github", tmp_path / ".github") / "workflows/release.yml"
    workflow.write_text(workflow.read_text().replace("uses: $/", "uses: ./"))
    run("git", "init", tmp_path)
    run(tools.conda("actionlint", "actionlint=1.7.12"), cwd=tmp_path)


def test_tag_selects_the_server(dist, tmp_path):
    repository = """
        git init --bare origin; git clone origin clone; cd clone
        git config user.name Test; git config user.email test@example.com
        git commit --allow-empty --message Release
    """
    with blocks_of("docs/internals/releasing.md", "test_tag_selects_the_server") as take:
        run("bash", "-ec", repository + take("git push"), cwd=tmp_path)
    tag = run("git", "tag", cwd=tmp_path / "origin").strip()
    plan = json.loads(run(dist, "plan", f"--tag={tag}", "--output-format=json", cwd=ROOT))
    assert [(it["app_name"], it["app_version"]) for it in plan["releases"]] == [("everlog", VERSION)]
    assert plan.get("announcement_changelog"), f"CHANGELOG.md has no section for {VERSION}"
