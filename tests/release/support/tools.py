"""Third-party programs. A test that needs a missing one is skipped."""

import os
import shutil
import subprocess

import pytest
from harness.environment import cache_dir


def conda(program: str, package: str) -> str:
    """The path of a program on the PATH, or else in the conda-forge package `NAME=VERSION`, which is cached."""
    if found := shutil.which(program):
        return found
    home = cache_dir() / "tools" / package.replace("=", "-")
    path = home / "bin" / program
    if not path.exists() and shutil.which("micromamba"):
        subprocess.run(["micromamba", "create", "--yes", "--quiet", "--channel=conda-forge", "--prefix", home, package])
    return str(path) if path.exists() else pytest.skip(f"needs `{program}`, or micromamba to install it")


def system(program: str, package: str) -> str:
    """The path of a program that the Debian package `package` provides."""
    path = f"{os.environ['PATH']}:/usr/sbin:/sbin"
    return shutil.which(program, path=path) or pytest.skip(f"needs `{program}`: apt install {package}")
