"""TensorRT's engines are kept for each model's content, and not for ever."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from agent.workers.runtime import engine_cache


def test_each_model_has_a_folder_and_the_oldest_ones_go(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(engine_cache, "FOLDERS_MAX", 2)
    folders = []
    for age, model in enumerate(["a", "b", "a", "c"]):
        options = engine_cache.engine_options(tmp_path / "engines", model)
        folders.append(Path(options["trt_engine_cache_path"]))
        (folders[-1] / "x.engine").touch()
        os.utime(folders[-1] / engine_cache.USED, (age, age))
    assert folders[0] == folders[2]
    assert [folder.exists() for folder in folders] == [True, False, True, True]


def test_it_works_in_the_sandbox_of_a_worker(tmp_path: Path) -> None:
    program = f"""
from pathlib import Path
from agent.workers.runtime.engine_cache import engine_options
from agent.workers.sandbox.sandbox import confine
cache = Path({str(tmp_path)!r})
confine(read=(), write=(cache,))
engine_options(cache, "a")
engine_options(cache, "a")
"""
    environment = {"PYTHONPATH": str(Path(__file__).parents[4]), "OPENBLAS_NUM_THREADS": "1"}
    subprocess.run([sys.executable, "-c", program], env=environment, check=True, timeout=50)
    assert len(list(tmp_path.iterdir())) == 1
