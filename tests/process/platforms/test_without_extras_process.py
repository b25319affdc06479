"""A site with only the base dependencies serves ONNX models, and names the command for everything else."""

import subprocess
import sysconfig
import tomllib
import venv
from importlib.metadata import packages_distributions, requires

import pytest
from daemon_cluster import CLI_S_MAX, ROOT, found, scratch
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

pytestmark = pytest.mark.process

JOB = ROOT / "examples/breast_cancer/job.toml"


def base_packages():
    waiting, packages = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"], {"atoll-agent"}
    while waiting:
        wanted = Requirement(waiting.pop())
        name = canonicalize_name(wanted.name)
        if name not in packages and (not wanted.marker or wanted.marker.evaluate({"extra": ""})):
            packages.add(name)
            waiting += requires(name) or ()
    return packages


def python_without_extras(folder):
    """Make an environment that borrows the packages of this one, but can import only those of the base."""
    venv.create(folder, symlinks=True)
    base = base_packages()
    hidden = [
        module for module, owners in packages_distributions().items() if base.isdisjoint(map(canonicalize_name, owners))
    ]
    (next(folder.glob("lib/*/site-packages")) / "base.pth").write_text(
        f"{ROOT}\n{sysconfig.get_path('purelib')}\nimport sys; sys.modules.update(dict.fromkeys({hidden}))\n"
    )
    return folder / "bin/python"


@pytest.fixture(scope="module")
def site():
    with scratch() as folder:
        site = found(folder, "shop")
        (site.folder / "rows.csv").write_text("age,diagnosis\n50,benign\n")
        (site.folder / "door.mp4").touch()
        (site.folder / "serve.py").write_text("import av\ndef answer(text: str) -> str:\n    return text\n")
        site.configure(
            "[discovery]\nmdns = false\n"
            f'[datasets.patients]\npath = "{site.folder}/rows.csv"\ncode = "signers"\nstatistics = ["*"]\n'
            f'[sources.door]\nurl = "{site.folder}/door.mp4"\n'
        )
        site.program = (str(python_without_extras(folder / "base")), "-m", "agent")
        try:
            yield site.start().wait_ready()
        finally:
            site.clean_up()


def atoll(site, *words):
    command = [*site.program, *words, "--config", site.config]
    return subprocess.run(command, cwd=site.folder, capture_output=True, text=True, timeout=CLI_S_MAX, check=False)


def test_an_onnx_model_is_pushed_and_served(site):
    pushed = atoll(site, "model", "push", ROOT / "examples/double.onnx", "--name", "double")
    assert (pushed.returncode, pushed.stderr) == (0, "")
    assert atoll(site, "infer", "double", "x=[[1, 2]]").stdout == "[[2.0,4.0]]\n"


@pytest.mark.parametrize(
    ("extra", "words"),
    [
        ("train", ["job", "try", JOB, "--data", "rows.csv"]),
        ("train", ["job", "submit", JOB]),
        ("train", ["dataset", "describe", "patients"]),
        ("video", ["source", "try", "door"]),
        ("audio", ["model", "push", "serve.py", "--name", "code"]),
        ("llama", ["model", "push", ROOT / "agent/cli/doctor/gpu/models/text.gguf", "--name", "text", "--convert"]),
    ],
)
def test_what_lacks_an_extra_names_its_command(site, extra, words):
    told = atoll(site, *words).stderr
    if "`atoll doctor` at this site" in told:  # the paths of this checkout are too long for a site's reason
        told = atoll(site, "doctor").stdout
    assert f"{site.program[0]} -m pip install" in told
    assert f"{ROOT}[{extra}]" in told
    assert "Traceback" not in told


def test_the_site_checks_the_key_and_the_jurisdictions_before_the_file_is_opened(site):
    (unreadable := site.folder / "unreadable.onnx").write_text("reading this file would end the push")

    def refusal(*options):
        return site.cli("model", "push", str(unreadable), "--name", "m", *options, ok=False).stderr

    key = str(site.folder / "other.key")
    public = site.json("admin", "key", "--out", key)["public"]
    assert "is not an admin" in refusal("--admin-key", key)
    site.cli("submitter", "add", "ada", public)
    assert "its own training jobs only" in refusal("--admin-key", key)
    assert "write DE" in refusal("--residency", "Germany")
