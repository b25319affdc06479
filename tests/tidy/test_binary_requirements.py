"""``packaging/binary_requirements.py``, with libraries that GCC builds."""

import subprocess
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).parents[2] / "packaging"))
from architectures import AMD64, ARM64
from binary_requirements import unmet_requirements


def library(path: Path, source: str, *options: str | Path) -> None:
    words = ["gcc", "-shared", "-fPIC", f"-Wl,-soname,{path.name}", "-o", path, "-xc", "-", "-xnone", *options]
    subprocess.run(words, input=source, text=True, check=True)


def test_a_symbol_of_a_newer_glibc_is_named(tmp_path: Path) -> None:
    library(tmp_path / "old.so", "int rand(void); int f(void) { return rand(); }")
    library(tmp_path / "new.so", "int arc4random(void); int f(void) { return arc4random(); }")
    assert unmet_requirements(tmp_path, AMD64) == ["new.so needs GLIBC_2.36 of libc.so.6"]


def test_a_library_must_be_shipped_unless_the_system_has_it(tmp_path: Path) -> None:
    library(tmp_path / "libown.so", "int g(void) { return 1; }")
    library(tmp_path / "user.so", "int g(void); int f(void) { return g(); }", tmp_path / "libown.so")
    assert unmet_requirements(tmp_path, AMD64) == []
    (tmp_path / "libown.so").unlink()
    assert unmet_requirements(tmp_path, AMD64) == ["user.so needs libown.so"]


def test_another_processor_and_small_pages_are_named(tmp_path: Path) -> None:
    library(tmp_path / "x86.so", "int f(void) { return 1; }")
    faults = ["x86.so is not for arm64", "x86.so needs memory pages of less than 16 KiB"]
    assert unmet_requirements(tmp_path, ARM64) == faults
