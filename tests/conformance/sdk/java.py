"""The Java SDK: Maven fetches each release with its dependencies, and `javac` compiles the programs against it."""

import os
import pathlib
import shutil

from harness import environment

from . import releases

DIRECTORY = pathlib.Path(__file__).parent / "java"
JAVA_MAJOR_MIN = 25
# Each release has a directory of this name, for the code that differs between them.
VERSIONS = {"current": "1.42.0", "old": "1.27.0"}
# The programs whose features the old release lacks.
ONLY_CURRENT = ("Deployments", "StandaloneActivities", "StandaloneNexus", "WorkerHeartbeats")
# The processes are too short-lived to gain from the optimising compiler or a concurrent collector.
JVM_FLAGS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC")


def missing() -> str | None:
    """The reason why the programs cannot be built on this machine, if there is one."""
    if not shutil.which("mvn") or environment.version_of(("javac", "-version"), r"javac (\d+)") < JAVA_MAJOR_MIN:
        return f"JDK {JAVA_MAJOR_MIN} or newer, with Maven, is needed for the Java SDK"
    return None


def batches(chosen):
    for release, version in VERSIONS.items():
        yield from releases.batches("java", version, program(release, version), chosen)


def program(release, version, main="harness.Main"):
    pom = DIRECTORY / "pom.xml"
    sources = sorted(file for name in ("harness", "programs", release) for file in (DIRECTORY / name).glob("*.java"))
    sources = [file for file in sources if release == "current" or file.stem not in ONLY_CURRENT]

    def fetch(directory):
        # From a copy, so that Maven writes nothing into the checkout.
        options = ("--file", shutil.copy(pom, directory), f"-Dsdk.version={version}", f"-DoutputDirectory={directory}")
        environment.run("mvn", "--batch-mode", "--quiet", *options, "dependency:copy-dependencies")

    jars = environment.cached(f"jars-{version}", [pom], fetch) / "*"

    def build(directory):
        options = (*(f"-J{flag}" for flag in JVM_FLAGS), "-proc:none", "-cp", str(jars), "-d", directory)
        environment.run("javac", *options, *map(str, sources))

    classes = environment.cached(f"java-{version}", sources, build)
    programs = ",".join(file.stem for file in sources if file.parent.name == "programs")
    return ["java", *JVM_FLAGS, f"-Dprograms={programs}", "-cp", f"{classes}{os.pathsep}{jars}", main]
