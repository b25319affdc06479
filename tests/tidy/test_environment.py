"""What the tests need is there: with ATOLL_REQUIRE_ALL set, what is missing is a failure."""

import importlib.util
import os
import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
COMMANDS = (
    "avahi-daemon",
    "avahi-browse",
    "dbus-daemon",
    "ip",
    "nft",
    "tcpdump",
    "gcc",
    "systemd-analyze",
    "mmdebstrap",
    "systemd-nspawn",
)
MODULES = (
    "PIL",
    "aiohttp",
    "av",
    "arro3",
    "cryptography",
    "hypothesis",
    "langchain_openai",
    "magika",
    "msgpack",
    "msgspec",
    "onnx",
    "onnxruntime",
    "onnxscript",
    "openai",
    "orjson",
    "psutil",
    "pynvml",
    "rich",
    "safetensors",
    "sklearn",
    "rapidocr_onnxruntime",
    "schemathesis",
    "sentence_transformers",
    "sentencepiece",
    "sqlite_utils",
    "torch",
    "transformers",
    "tritonclient",
    "uvloop",
    "zeroconf",
    "zstandard",
    "agents",
    "anthropic",
    "pydantic_ai",
    "dp_accounting",
)


def is_there(command: str) -> bool:
    return shutil.which(command, path=f"{os.environ.get('PATH', '')}:/usr/sbin:/sbin") is not None


def required() -> bool:
    return os.environ.get("ATOLL_REQUIRE_ALL") == "1"


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.system
def test_the_command_is_there(command: str) -> None:
    assert is_there(command) or not required(), f"{command} is missing; run `make test-system` as root"


@pytest.mark.parametrize("module", MODULES)
@pytest.mark.system
def test_the_module_is_there(module: str) -> None:
    assert importlib.util.find_spec(module) or not required(), f"{module} is missing; run make venv"


def test_the_tests_data_is_there() -> None:
    assert (ROOT / ".cache/mnist/SOURCE").is_file() or not required(), "run make test-setup"


@pytest.mark.system
def test_the_set_up_finds_the_system_packages_that_it_has_installed():
    script = ROOT / "packaging/setup.sh"
    functions = script.read_text().removesuffix('main "$@"\n')
    only_look = f"{functions}\nneed_for_system_tests"
    done = subprocess.run(["bash", "-c", only_look, script], capture_output=True, text=True, check=True)
    assert "missing" not in done.stdout or not required(), done.stdout
