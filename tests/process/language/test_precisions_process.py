"""The released decoder runs every precision, and a language worker's sandbox lets it see how busy the machine is."""

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
from released_sites import released_program

from agent.features.language.workers.convert.decoder_export import main
from agent.features.language.workers.convert.weight_rounding import BITS
from tests.unit.workers.small_gguf import small_gguf

pytestmark = pytest.mark.process

SCORES = """
import importlib, mmap, pathlib, sys
import numpy as np
for folder in map(pathlib.Path, sys.argv[2:]):
    with (folder / "model.onnx.data").open("rb") as file:
        weights = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    decoder = importlib.import_module(sys.argv[1]).Decoder(
        (folder / "model.onnx").read_bytes(), weights, context_max=512, head_size=32, rows=1, threads=1, cache_bytes=8 << 20
    )
    print(*decoder.run(np.array([[2, 3, 4, 5]]), 0, [0])[0])
"""  # noqa: E501 - embedded source keeps its own lines
CONFINED = """
from agent.features.language.workers import idle_cores, language_worker
language_worker.enter_sandbox(0)
print(idle_cores.runnable_threads())
"""


def test_the_released_decoder_gives_the_same_scores_at_every_precision(tmp_path: Path) -> None:
    small_gguf(tmp_path / "small.gguf")
    folders = [tmp_path / precision for precision in BITS]
    for folder in folders:
        main(tmp_path / "small.gguf", folder, folder.name)
    *python, _, _ = released_program(tmp_path / "released")
    released, now = (
        np.loadtxt(subprocess.check_output([*program, "-c", SCORES, module, *folders], text=True).splitlines())
        for program, module in (
            (python, "agent.workers.decoder"),
            ([sys.executable], "agent.features.language.workers.generation.decoder"),
        )
    )
    assert now.shape == (len(BITS), 12)
    np.testing.assert_allclose(released, now, atol=1e-4)


def test_a_confined_worker_counts_the_threads_that_want_a_processor() -> None:
    assert int(subprocess.check_output([sys.executable, "-c", CONFINED])) >= 1
