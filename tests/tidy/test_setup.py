"""What ``packaging/setup.sh`` asks apt and pip for, on a machine that has nothing. Both only take notes here."""

import os
import shutil
import subprocess
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from tests.wheel_files import make_wheel

ROOT = Path(__file__).parents[2]
TOOLS = ("bash", "cat", "cp", "cut", "dirname", "grep", "mkdir", "mktemp", "rm", "sha256sum", "touch")
NOTING = """#!/bin/sh
echo "${0##*/} $*" >> asked
case "$*" in
  "-m venv"*) mkdir -p .venv/bin; cp "$0" .venv/bin/python; cp "$0" .venv/bin/uv ;;
  *fetch_mnist*) mkdir -p .cache/mnist; touch .cache/mnist/SOURCE ;;
  *torch-backend* | *+cpu) exit 1 ;;
  *realpath*) echo "$0" ;;
  *tomllib* | *Requirement*) exec "$REAL_PYTHON" "$@" ;;
  -u) echo 0 ;;
esac
"""
"""It is root, and cannot get PyTorch for the CPU."""


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    for folder in ("packaging", "bin", ".cache"):
        (tmp_path / folder).mkdir()
    for name in (".python-version", "pyproject.toml", "constraints.txt", "packaging/setup.sh"):
        shutil.copy(ROOT / name, tmp_path / name)
    for name in TOOLS:
        (tmp_path / "bin" / name).symlink_to(shutil.which(name) or name)
    for name in ("apt-get", "id", "python"):
        (tmp_path / "bin" / name).write_text(NOTING)
        (tmp_path / "bin" / name).chmod(0o755)
    return tmp_path


def installs(checkout: Path, *words: str) -> str:
    (checkout / "asked").write_text("")
    variables = {"PATH": str(checkout / "bin"), "PYTHON": "python", "REAL_PYTHON": sys.executable}
    # A shell cannot trap a signal that was ignored at its start, as SIGINT is in a background job.
    command = [shutil.which("env"), "--default-signal=INT", checkout / "packaging/setup.sh", *words]
    subprocess.run(command, env=variables, stdout=subprocess.DEVNULL, check=True)
    lines = (checkout / "asked").read_text().splitlines()
    return "\n".join(line for line in lines if " install " in line)


def test_the_demo_gets_little_and_the_tests_get_the_rest_afterwards(checkout: Path) -> None:
    for_demo = installs(checkout, "--demo")
    assert "--editable" in for_demo
    assert "scikit-learn" in for_demo, "there is no npm"
    assert "apt-get" not in for_demo
    assert "dev]" not in for_demo
    assert installs(checkout, "--demo") == ""
    for_quick_tier = installs(checkout, "--test")
    assert "test]" in for_quick_tier
    assert not any(name in for_quick_tier for name in ("dev]", "silero-vad", "apt-get"))
    assert installs(checkout, "--test") == ""
    for_tests = installs(checkout)
    assert all(name in for_tests for name in ("dev]", "silero-vad"))
    assert "apt-get" not in for_tests
    assert installs(checkout) == installs(checkout, "--demo") == installs(checkout, "--test") == ""
    assert all(name in installs(checkout, "--system") for name in ("chromium", "npm"))


@pytest.mark.parametrize(
    ("extras", "wanted"), [("", ".[llama]"), ("video", ".[video,llama]"), ("audio,, images", ".[audio,images,llama]")]
)
def test_an_installation_for_serving_gets_only_its_extras(checkout, extras, wanted):
    assert installs(checkout, f"--extras={extras}") == f"python -m pip install --quiet --editable {wanted}"


@pytest.mark.parametrize("words", [[], ["--demo"], ["--test"], ["--extras=video,train"], ["--extras=language"]])
def test_without_a_gpu_pytorch_for_the_cpu_is_asked_for_first(checkout, words):
    has_gpu = Path("/dev/nvidiactl").exists() or Path("/dev/nvmap").exists()
    assert ("--torch-backend=cpu" in installs(checkout, *words).partition("--editable")[0]) != has_gpu


def test_torchvision_comes_from_the_same_place_as_pytorch(checkout):
    has_gpu = Path("/dev/nvidiactl").exists() or Path("/dev/nvmap").exists()
    asked = installs(checkout, "--extras=vision")
    assert has_gpu or "torch===" in asked.partition("--no-deps torch torchvision")[2]
    assert "torchvision" not in installs(checkout)


def test_a_misspelt_extra_is_refused(checkout, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        installs(checkout, "--extras=trian")
    assert "there is no extra trian; choose from audio" in capfd.readouterr().err


def test_ctrl_c_ends_the_set_up_although_pip_only_fails(checkout):
    interrupted = NOTING.replace("*torch-backend* | *+cpu) exit 1", "*'pip install'*) kill -INT $PPID; exit 1")
    (checkout / "bin/python").write_text(interrupted)
    with pytest.raises(subprocess.CalledProcessError):
        installs(checkout, "--extras=train")
    assert (checkout / "asked").read_text().count(" install ") == 1


def test_the_collected_wheels_fit_the_other_python_and_leave_out_pytorch(checkout):
    (checkout / "bin/uname").symlink_to(shutil.which("uname"))
    installs(checkout, "--collect=wheels")
    with_needs, alone = (line for line in (checkout / "asked").read_text().splitlines() if " download " in line)
    assert all(word in with_needs for word in ("--python-version 3.12", "onnxruntime-gpu>=", "pytest-asyncio>="))
    assert "torch" not in with_needs
    assert alone.endswith("--no-deps accelerate")


@pytest.mark.system  # a real pip, which takes seconds
def test_offline_the_machines_packages_are_used_and_only_the_others_come_from_the_wheels(checkout):
    extras = 'train = ["torch>=2.9.1"]\nllama = []\ntransformers = []\ntest = []\ndev = []'
    project = f'[project]\ndependencies = ["iso3166", "absent"]\n[project.optional-dependencies]\n{extras}\n'
    (checkout / "pyproject.toml").write_text(project)
    for folder in ("wheels", "agent"):
        (checkout / folder).mkdir()
    for name in ("absent", "iso3166", "accelerate"):
        make_wheel(checkout / "wheels", name, "99.0")
    command = [checkout / "packaging/setup.sh", "--offline=wheels"]
    subprocess.run(command, env=os.environ | {"PYTHON": sys.executable}, check=True)
    code = "import importlib.metadata as found; print(*map(found.version, ('absent', 'iso3166', 'torch')))"
    versions = subprocess.check_output([checkout / ".cache/offline/bin/python", "-c", code], text=True)
    assert versions.split() == ["99.0", version("iso3166"), version("torch")]


def test_offline_without_wheels_says_how_to_collect_them(checkout, capfd):
    with pytest.raises(subprocess.CalledProcessError):
        installs(checkout, "--offline=wheels")
    assert "make gpu-wheels WHEELS=wheels" in capfd.readouterr().err
