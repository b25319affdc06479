"""What ``atoll serve`` installs, and when. The installer is a script that only takes notes."""

import io
import sys
from pathlib import Path

import pytest

from agent.cli.serve import extra_installation
from agent.cli.serve.extra_installation import with_missing_packages
from agent.drivers.system import extras
from agent.drivers.system.extras import Installation, MissingExtra, missing_extra
from agent.foundation.errors import AtollError, UsageError


class Terminal(io.StringIO):
    def isatty(self):
        return True

    def fileno(self):
        return 2


class Machine:
    def __init__(self, monkeypatch, folder):
        self.monkeypatch, self.folder, self.notes = monkeypatch, folder, folder / "notes"
        self.notes.touch()
        for name in ("python", "make"):
            (folder / name).write_text(f'#!/bin/sh\necho {name} "$@" >> {self.notes}\n[ ! -e {folder}/offline ]\n')
            (folder / name).chmod(0o755)
        monkeypatch.setenv("PATH", str(folder))
        monkeypatch.setattr(extra_installation, "find_spec", lambda _: None)
        monkeypatch.setattr(extra_installation, "GPU_DEVICES", (folder / "gpu",))
        self.install_as("make")

    def install_as(self, kind):
        for module in (extras, extra_installation):
            self.monkeypatch.setattr(module, "INSTALLATION", Installation(kind, Path("/src"), f"{self.folder}/python"))

    def type(self, text):
        self.monkeypatch.setattr(sys, "stdin", Terminal(text))
        self.monkeypatch.setattr(sys, "stderr", Terminal())

    def ran(self):
        return self.notes.read_text().splitlines()

    def convert(self):
        if not any("language" in line for line in self.ran()):
            raise missing_extra("language", ["torch"], "it has to be converted")
        return "served"


@pytest.fixture
def machine(monkeypatch, tmp_path):
    return Machine(monkeypatch, tmp_path)


def test_without_a_terminal_the_error_names_the_command(machine):
    with pytest.raises(UsageError, match=r"add --yes.*`make -C /src install EXTRAS=language`"):
        with_missing_packages(machine.convert, has_consent=False)
    assert machine.ran() == []


@pytest.mark.parametrize("answer", ["n\n", "maybe\n", ""])
def test_nothing_is_installed_without_a_yes(machine, answer):
    machine.type(answer)
    with pytest.raises(MissingExtra):
        with_missing_packages(machine.convert, has_consent=False)
    assert machine.ran() == []


def test_after_a_yes_it_installs_and_goes_on(machine):
    machine.type("\n")
    assert with_missing_packages(machine.convert, has_consent=False) == "served"
    assert machine.ran() == ["make -C /src install EXTRAS=language"]
    assert "PyTorch (for the CPU" in sys.stderr.getvalue()


@pytest.mark.parametrize("has_gpu", [False, True])
def test_pip_gets_the_constraints_and_without_a_gpu_the_small_pytorch(machine, has_gpu):
    machine.install_as("checkout")
    if has_gpu:
        (machine.folder / "gpu").touch()
    with_missing_packages(machine.convert, has_consent=True)
    *before, last = machine.ran()
    assert last == "python -m pip install -c /src/constraints.txt -e /src[language]"
    assert any("/src/constraints.txt --torch-backend=cpu torch" in line for line in before) != has_gpu


@pytest.mark.parametrize(("kind", "remedy"), [("debian", "apt install ./atoll-train"), ("image", "-train`")])
def test_packages_and_images_are_left_alone(machine, kind, remedy):
    machine.install_as(kind)

    def convert():
        raise missing_extra(extras.INSTALLATION.converter_extra(["onnx"]), ["onnx"], "it has to be converted")

    with pytest.raises(MissingExtra, match=remedy):
        with_missing_packages(convert, has_consent=True)
    assert machine.ran() == []


def test_an_installation_that_fails_or_does_not_help_is_not_repeated(machine):
    def convert():
        raise missing_extra("llama", ["onnx"], "it has to be converted")

    with pytest.raises(MissingExtra):
        with_missing_packages(convert, has_consent=True)
    (machine.folder / "offline").touch()
    with pytest.raises(AtollError, match="cannot be installed"):
        with_missing_packages(convert, has_consent=True)
    assert len(machine.ran()) == 2
