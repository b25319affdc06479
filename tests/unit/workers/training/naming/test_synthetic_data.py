"""First parameters and exports under a floor, in real trainers: which code works, and that no cell gets into a file."""

import struct
from collections.abc import AsyncIterator
from dataclasses import replace
from hashlib import sha256
from pathlib import Path

import pytest
import pytest_asyncio
from PIL import Image

from agent.drivers.training.processes import Trainers
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.answer_checks import NAMES, TENSORS
from agent.logic.bundles.code_bundle import RECIPE, Classes, CodeBundle, SourceFile
from agent.logic.training.code_report_filter import TAKES_CELLS
from agent.logic.training.trainer_messages import AttemptFailed, LocalData
from agent.wire.catalog_documents import Job
from agent.workers.aggregation.parameter_files import parse
from tests.effort import PROVES

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

WEIGHT = 61873.25
CODE = """
import pathlib, torch
from torch import nn
def load(table):
    return torch.stack([table[name] for name in table if name not in ("ill", "ward")], 1), table["ill"]
"""


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder, self.trainers = folder, Trainers(jobs_dir=folder / "jobs", is_at_site=True)
        rows = "".join(f"{n},{WEIGHT},{n % 3},ward{n % 2}\n" for n in range(40))
        (folder / "rows.csv").write_text(f"age,weight,ill,ward\n{rows}")
        self.data = LocalData(str(folder / "rows.csv"), has_floor=True)

    async def begin(self, source: str, target: str = "ill", share: tuple = ()) -> dict:
        """Return the first parameters of a job without protection."""
        files, classes = ((SourceFile("main.py", (CODE + source).encode()),), (Classes(target, ("0", "1", "2")),))
        packed = CodeBundle("main.py", files, classes=classes, share=share).packed()
        self.code = JobFiles(self.folder / "code")
        self.code.code.write_bytes(packed)
        job = Job(JobId("job-00000001"), RECIPE, "rows", (), 2, 1, 20, 0.1, 1, 1, 60.0, "", ())
        self.job = replace(job, code=sha256(packed).digest())
        self.first = (await self.trainers.initialise(self.job, self.data, self.code)).rename(self.folder / "first")
        return parse(self.first.read_bytes()).tensors

    async def export(self) -> tuple[bytes, str]:
        """Return the file, which this site's rows have confirmed, and what it answers."""
        made = await self.trainers.export(self.job, self.first, self.data, self.code)
        verdict = await self.trainers.check(self.job, self.data, self.first, made.path, self.code)
        assert not verdict.difference
        return made.path.read_bytes(), made.answers


@pytest_asyncio.fixture
async def site(tmp_path: Path, forks: None) -> AsyncIterator[Site]:  # noqa: ARG001
    made = Site(tmp_path)
    yield made
    await made.trainers.close()


async def test_a_model_still_takes_its_sizes_from_the_table_and_is_served_by_names(site: Site) -> None:
    first = await site.begin('def model(table):\n    return nn.Linear(len(table) - 2, int(table["ill"].max()) + 1)')
    assert first["weight"].shape == (3, 2)
    content, answers = await site.export()
    assert (answers, b"weight" in content) == (NAMES, True)


@pytest.mark.parametrize(
    "line",
    [
        'made.register_buffer("mean", table["weight"].mean())',
        'made.bias.data += table["ill"].float().mean()',
        'made.words = nn.Embedding(len(set(table["ward"])), 2)',
    ],
)
async def test_shared_parameters_that_depend_on_cells_are_refused(site: Site, line: str) -> None:
    source = f"def model(table):\n    made = nn.Linear(2, 3)\n    {line}\n    return made"
    with pytest.raises(AttemptFailed) as raised:
        await site.begin(source)
    assert (raised.value.summary, raised.value.cause) == (TAKES_CELLS, "code")
    site.data = replace(site.data, has_floor=False)
    await site.begin(source)


async def test_a_buffer_that_is_not_shared_may_be_fitted_to_the_cells(site: Site) -> None:
    source = (
        'def model(table):\n    made = nn.Linear(2, 3)\n    made.register_buffer("mean", table["weight"].mean())\n'
        "    return made"
    )
    assert {*await site.begin(source, share=("weight", "bias"))} == {"weight", "bias"}


@pytest.mark.parametrize("has_floor", [False, True])
async def test_what_load_keeps_in_a_variable_or_a_file_is_in_no_first_parameters_under_a_floor(
    site: Site, *, has_floor: bool
) -> None:
    site.data = replace(site.data, has_floor=has_floor)
    first = await site.begin("""
SEEN, FILE, plain = [0.0], pathlib.Path.home() / "seen", load
def load(table):
    SEEN[0] = float(table["weight"][0])
    FILE.write_text(str(SEEN[0]))
    return plain(table)
def model():
    made = nn.Linear(2, 3)
    made.register_buffer("seen", torch.tensor([SEEN[0], float(FILE.read_text()) if FILE.exists() else 0.0]))
    return made
""")
    assert first["seen"].tolist() == ([0.0, 0.0] if has_floor else [WEIGHT, WEIGHT])


async def test_code_that_cannot_load_made_up_rows_still_gets_lazy_layers_and_an_export(site: Site) -> None:
    first = await site.begin("""
def load(table):
    wards = torch.tensor([{"ward0": 0.0, "ward1": 1.0}[one] for one in table["ward"]])
    return torch.stack([table["weight"], wards], 1), table["ill"]
def model():
    return nn.LazyLinear(3)
""")
    assert first["weight"].shape == (3, 2)
    if PROVES:  # an export takes seconds
        content, answers = await site.export()
        assert (answers, struct.pack("<f", WEIGHT) in content) == (TENSORS, False)


async def test_a_model_takes_the_size_of_the_images_from_the_table(site: Site) -> None:
    for n in range(12):
        (folder := site.folder / "images" / str(n % 3)).mkdir(parents=True, exist_ok=True)
        Image.new("RGB", (6, 4)).save(folder / f"{n}.png")
    site.data = replace(site.data, path=str(folder.parent))
    source = """
def load(table):
    return table["image"], table["label"]
def model(table):
    return nn.Conv2d(len(table["image"][0]), 3, table["image"].shape[2:])
"""
    assert (await site.begin(source, "label"))["weight"].shape == (3, 3, 4, 6)


async def test_the_text_of_an_error_about_rows_is_only_in_the_jobs_log(site: Site) -> None:
    with pytest.raises(AttemptFailed) as raised:
        await site.begin(
            'KNOWN, OTHER = {}, "ward0 ward1".split() + ["ward0", "ward1"]\ndef load(table):\n'
            '    return KNOWN[table["ward"][0]]'
        )
    assert str(raised.value).startswith("KeyError at main.py:8")
    assert "ward" not in str(raised.value)
    assert "KeyError: 'ward" in site.trainers.logs.read(site.job.id)
