"""The manual's first page with other Pythons, which install Atoll from a wheel and then from a git URL.

Only ``make prove`` runs this: it fetches the Pythons, Debian 13, and Atoll's dependencies for each.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from booted_system import MIRROR
from daemon_cluster import ROOT
from namespaces import tool

from tests.llama_cpp_programs import install
from tests.tidy.examples import examples

pytestmark = [pytest.mark.process, pytest.mark.prove, pytest.mark.root, pytest.mark.timeout(1800)]

PROLOGUE = """
unset PYTHONDONTWRITEBYTECODE  # pip has compiled nothing
ip link set lo up
mount -t tmpfs tmpfs /srv
cd /mnt/source
PATH=/mnt/venv/bin:$PATH
make() { :; }
run() {
    atoll run --config "$1" &
    until atoll status --config "$1" 2> /dev/null | grep -q ' is ready'; do kill -0 $!; sleep 1; done
}
"""
STOP = "for i in 1 2; do atoll stop --config /srv/site$i.toml; done; wait"
OF_THE_NETWORK = ("/etc/hosts", "/etc/resolv.conf", "/etc/ssl/certs/ca-certificates.crt")
"""With these files, pip finds and trusts the same index in Debian 13 as outside."""


def run(*words: str | Path, cwd: Path = ROOT) -> str:
    done = subprocess.run(words, cwd=cwd, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
    assert done.returncode == 0, done.stdout[-5000:]
    return done.stdout


class Installation:
    """A system with a Python, where the folder ``shared`` is at ``/mnt``."""

    def __init__(self, root: Path, shared: Path) -> None:
        self._root, self._shared = root, shared

    def type(self, script: str, *, has_network: bool = True) -> str:
        """Run a script; all its processes end with it."""
        enter = 'mount --bind "$2" "$1/mnt"; mount -t proc proc "$1/proc"; exec chroot "$1" bash -euc "$3"'
        if self._root != Path("/"):
            enter = f'mount --rbind /dev "$1/dev"; mount --rbind /sys "$1/sys"; {enter}'
        apart = ("--mount", "--pid", "--fork", "--kill-child", *(() if has_network else ("--net",)))
        return run(tool("unshare"), *apart, "sh", "-euc", enter, "sh", self._root, self._shared, script)


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a repository of this checkout as it is now, and its wheel."""
    folder = tmp_path_factory.mktemp("shared")
    source = folder / "source"
    for name in run("git", "ls-files", "--cached", "--others", "--exclude-standard").splitlines():
        if (ROOT / name).is_file():
            (source / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, source / name)
    for words in (["init"], ["add", "."], ["-c", "user.name=test", "-c", "user.email=", "commit", "-m", "All"]):
        run("git", *words, cwd=source)
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "--wheel-dir", folder, source)
    return folder


@pytest.fixture(params=["conda-forge 3.13", "conda-forge 3.14", "Debian 13"])
def installation(request: pytest.FixtureRequest, shared: Path, tmp_path: Path) -> Iterator[Installation]:
    """A system whose ``/mnt/venv`` is a new virtual environment of that Python."""
    if request.param == "Debian 13":
        root, python = tmp_path / "debian", "python3"
        packages = "--include=python3-venv,git,curl,ca-certificates,iproute2,mount"
        run(tool("mmdebstrap"), "--quiet", "--variant=apt", packages, "trixie", root, MIRROR)
        for name in OF_THE_NETWORK:
            shutil.copy(name, root / name.lstrip("/"))
    else:
        root, python, version = Path("/"), f"{tmp_path}/conda/bin/python", request.param.split()[1]
        install(tmp_path / "conda", f"python {version}.* *_cp{version.replace('.', '')}")  # the build with the GIL
    made = Installation(root, shared)
    made.type(f"{python} -m venv /mnt/venv")
    yield made
    for folder in (tmp_path / "debian", tmp_path / "conda", shared / "venv"):
        shutil.rmtree(folder, ignore_errors=True)


def first_page() -> str:
    """Its commands, which wait for each site to be ready."""
    page = [
        example
        for example in examples()
        if example.page == "docs/start/two-sites.md" and "atoll serve " not in example.text
    ]
    text = "".join(example.text for example in page if example.language == "sh" and example.is_whole).replace(
        "/tmp/", "/srv/"
    )
    return re.sub(r"\. \S*/activate", ":", re.sub(r"atoll run --config (\S+) &", r"run \1", text))


def test_two_sites_answer_when_installed_from_a_wheel_and_from_git(installation: Installation) -> None:
    for place in ("/mnt/atoll_agent-*.whl", "'atoll-agent @ git+file:///mnt/source'"):
        installation.type(f"/mnt/venv/bin/pip install --no-compile --constraint /mnt/source/constraints.txt {place}")
        shown = installation.type(PROLOGUE + first_page() + STOP, has_network=False)
        assert "[2.0,4.0]" in shown, shown
        assert " 0 problems" in shown, shown
        assert "Traceback" not in shown, shown
        installation.type("/mnt/venv/bin/pip uninstall --yes atoll-agent")
