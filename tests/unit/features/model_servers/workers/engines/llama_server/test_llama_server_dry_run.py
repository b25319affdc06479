"""The sandbox of llama-server follows what the program really loads."""

import os
from pathlib import Path

import pytest

from agent.features.model_servers.workers.engines.llama_server.dry_run import rehearse
from agent.wire.worker_settings import DeviceSettings
from agent.workers.runtime.exceptions import LoadRefused
from tests.stand_in_cuda import compile_c

pytestmark = pytest.mark.process

LISTS_A_GPU = """
#include <dlfcn.h>
#include <stdio.h>
int main() {{ return linked() || dlopen("{0}/vendor/driver.so", RTLD_NOW) && fopen("{1}", "r") && !puts("  GPU0: a"); }}
"""


def server(folder: Path, reads: object = os.devnull) -> str:
    """Build a program with one library behind a link into another folder, and one that it loads while it runs."""
    library = compile_c("int linked() { return 0; }", folder / "targets/liblinked.so")
    compile_c("int driver;", folder / "vendor/driver.so")
    (folder / "lib").mkdir()
    (folder / "lib/liblinked.so").symlink_to(library)
    source = LISTS_A_GPU.format(folder, reads)
    return str(compile_c(source, folder / "bin/server", library, "-Wl,-rpath,$ORIGIN/../lib"))


def test_its_libraries_are_open_wherever_they_are(tmp_path: Path) -> None:
    found = rehearse(server(tmp_path), DeviceSettings())
    assert (found.has_gpu, found.fault) == (True, "")


def test_a_file_beside_a_library_stays_closed_and_is_named_until_a_setting_opens_it(tmp_path: Path) -> None:
    program = server(tmp_path, file := tmp_path / "vendor/driver.json")
    file.touch()
    assert f"llama-server does not find GPU0; refused: {file}" in rehearse(program, DeviceSettings()).fault
    assert rehearse(program, DeviceSettings(paths=(str(file),))).fault == ""


def test_a_missing_library_is_named(tmp_path: Path) -> None:
    program = server(tmp_path)
    (tmp_path / "targets/liblinked.so").unlink()
    with pytest.raises(LoadRefused, match=r"liblinked\.so"):
        rehearse(program, DeviceSettings())
