"""``agent.drivers.system.extras``: the advice fits the installation, and the extra has what was missing."""

import re
import shlex
import tomllib
from pathlib import Path
from typing import get_args

from packaging.requirements import Requirement

from agent import __version__
from agent.drivers.system import extras
from agent.drivers.system.extras import MODULES, Extra, Installation, extra_with
from agent.drivers.system.python_command import SOURCE_ROOT

DECLARED = tomllib.loads((SOURCE_ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
PACKAGES = {
    "PIL": "pillow",
    "yaml": "pyyaml",
    "arro3": "arro3-io",
    "mlflow": "mlflow-skinny",
    "opentelemetry": "opentelemetry-sdk",
}


def command(installation, extra):
    return shlex.split(installation.advice(extra).split("`")[1])


def test_each_extra_declares_the_modules_for_which_it_is_advised():
    assert set(get_args(Extra)) == DECLARED.keys() - {"dev", "docs", "examples", "privacy", "test"}
    for extra, modules in MODULES.items():
        declared = {Requirement(line).name for line in DECLARED[extra]}
        assert {PACKAGES.get(module, module.replace("_", "-")) for module in modules} <= declared, extra


def test_the_smallest_extra_is_advised():
    names = "PIL.Image", "Pillow", "av", "torch", "sentence-transformers", "pandas", None
    assert [*map(extra_with, names)] == ["images", "images", "audio", "train", "language", None, None]


def test_a_checkout_uses_make_only_for_its_own_environment():
    source = Path("/home/ada/my atoll")
    own = Installation.detect(source / ".venv", source, "python")
    assert command(own, "train") == ["make", "-C", str(source), "install", "EXTRAS=train"]
    assert command(own, "demo") == ["make", "-C", str(source), "demo"]
    other = Installation.detect(Path("/env"), source, "/env/bin/python")
    assert command(other, "video") == [
        "/env/bin/python",
        "-m",
        "pip",
        "install",
        "-c",
        f"{source}/constraints.txt",
        "-e",
        f"{source}[video]",
    ]


def test_a_wheel_names_the_requirements_and_never_itself(tmp_path):
    metadata = tmp_path / "site-packages/atoll_agent-1.dist-info/METADATA"
    metadata.parent.mkdir(parents=True)
    metadata.write_text(
        "Name: atoll-agent\n"
        "Requires-Dist: numpy>=2\n"
        "Requires-Dist: uvloop; sys_platform != 'win32'\n"
        "Requires-Dist: av>=14; extra == 'audio'\n"
        "Requires-Dist: runtime[cuda]>=1; (sys_platform == 'linux') and extra == 'gpu'\n"
        "Requires-Dist: other; (sys_platform != 'linux') and extra == 'gpu'\n"
    )
    wheel = Installation.detect(tmp_path, tmp_path / "site-packages", "/env/bin/python")
    assert wheel.advice("gpu") == "run `/env/bin/python -m pip install 'runtime[cuda]>=1'`"


def test_the_debian_package_and_the_image_name_their_own_kind(tmp_path, monkeypatch):
    monkeypatch.setattr(extras, "PACKAGED", tmp_path / "versions")
    prefix = tmp_path / "versions" / __version__
    image = Installation.detect(prefix, prefix / "site-packages", "python")
    assert image.advice("train") == f"use the image `atoll:{__version__}-train`"
    assert image.advice("video").startswith("no container image has this; run `make install EXTRAS=video` in a")
    (tmp_path / "proven").symlink_to(prefix)
    debian = Installation.detect(prefix, prefix / "site-packages", "python")
    assert re.search(rf"`sudo apt install \./atoll-audio_{__version__}_a(md|rm)64\.deb`", debian.advice("video"))
    assert debian.advice("language").startswith("no Debian package has this")
