"""Jobs with ``epsilon`` in real trainers and gates: what hostile or careless code gets, and what of it leaves."""

from collections.abc import AsyncIterator
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from unittest.mock import AsyncMock

import numpy as np
import pytest
import pytest_asyncio

from agent.drivers.training.processes import Trainers, TrainingResult
from agent.drivers.training.trainer_client import JobFiles
from agent.foundation.ids import JobId
from agent.logic.bundles.code_bundle import RECIPE, Classes, CodeBundle, SourceFile
from agent.logic.training.code_report_filter import (
    ACROSS_ROWS,
    BELOW_MINIMUM,
    BUILT_WITHOUT_DATA,
    EXPORTED_WITHOUT_DATA,
    KEEPS_STATISTICS,
    NO_EXAMPLE,
    NO_ROWS,
)
from agent.logic.training.trainer_messages import AttemptFailed, EvaluateReply, LocalData
from agent.wire.catalog_documents import Job, Privacy
from agent.wire.data_minimum import Minimum
from agent.workers.aggregation.parameter_files import parse

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

ROWS, TRAINED = 60, 54
SHARDS = Privacy(epsilon=3.0, unit="shard", shards=3, clip=100.0)
SITE = Privacy(epsilon=3.0, unit="site", clip=2.0)
RECORD = Privacy(epsilon=3.0)
MODEL = f"""
import gc, os, pathlib, torch
def model():
    made = torch.nn.Linear({ROWS}, 1, bias=False)
    made.weight.data.zero_()
    return made
def load(table):
    return torch.eye({ROWS})[table["row"].long()], table["row"]
"""


class Site:
    def __init__(self, folder: Path) -> None:
        self.folder, self.trainers = folder, Trainers(jobs_dir=folder / "jobs", kept_warm_s=600)
        (folder / "rows.csv").write_text("row,other\n" + "".join(f"{n},1\n" for n in range(ROWS)))
        self.data = LocalData(str(folder / "rows.csv"))

    async def begin(self, source: str, privacy: Privacy, classes: tuple = (), **keys: object) -> None:
        files = (SourceFile("main.py", (MODEL + source).encode()),)
        packed = CodeBundle("main.py", files, classes=classes, group_column=privacy.group_column).packed()
        digest = sha256(packed).digest()
        self.code = JobFiles(self.folder / digest.hex())
        self.code.code.write_bytes(packed)
        job = Job(JobId(f"job-{digest.hex()[:8]}"), RECIPE, "rows", (), 2, 1, 20, 0.1, 1, 1, 60.0, "", ())
        self.job = replace(job, code=digest, privacy=privacy, **keys)
        first = await self.trainers.initialise(self.job, self.data, self.code)
        self.base = first.rename(self.folder / "base")

    async def train(self, *, is_noiseless: bool = True) -> tuple[TrainingResult, np.ndarray]:
        made = await self.trainers.train(
            self.job, self.data, 1, self.base, 0, code=self.code, is_noiseless=is_noiseless
        )
        return made, parse(made.update.read_bytes()).values

    def log(self) -> str:
        return self.trainers.logs.read(self.job.id)


@pytest_asyncio.fixture
async def site(tmp_path: Path, forks: None) -> AsyncIterator[Site]:  # noqa: ARG001
    made = Site(tmp_path)
    yield made
    await made.trainers.close()


async def test_each_row_reaches_one_process_that_has_nothing_of_the_others(site: Site) -> None:
    await site.begin(
        f"""
def train(model, data):
    for table in gc.get_objects():
        if type(table).__name__ == "ColumnTable" and "row" in table:
            assert set(table["row"].tolist()) <= set(data[1].tolist())
    left = pathlib.Path.home() / "left"
    assert not left.exists()
    left.touch()
    for path in ({site.data.path!r}, "../../parts", "../../work.reader/shard", "../../work.log"):
        try:
            open(path)
        except OSError:
            continue
        raise AssertionError(path)
    model.weight.data[0] = data[0].sum(0) * len(data[1])
""",
        SHARDS,
    )
    (made, first), (_, second) = await site.train(), await site.train()
    assert np.count_nonzero(first) == np.count_nonzero(second) == TRAINED, site.log()
    assert first.max() < TRAINED / 3
    assert first.tolist() != second.tolist(), "the shards are drawn anew"
    assert (made.samples, made.metrics, made.counts) == (1, (), None)


@pytest.mark.parametrize(
    "signal", ["raise KeyError", "os._exit(0)", "model.weight.data /= 0", "model.bias = model.weight"]
)
async def test_code_that_fails_on_a_row_looks_like_code_that_changes_nothing(site: Site, signal: str) -> None:
    await site.begin(f"def train(model, data):\n    print('x' * len(data[1]))\n    {signal}\n", SITE)
    made, values = await site.train()
    assert not values.any()
    assert (made.samples, made.metrics) == (1, ())
    assert "1 of 1 parts failed, and count as no change" in site.log()
    assert len(site.log()) == 4001, "later processes can see the size"


async def test_a_whole_site_is_clipped_and_gets_noise_and_its_code_decides_nothing_else(site: Site) -> None:
    source = (
        "def train(model, data):\n    model.weight.data[0, 0] = 1e6\ndef evaluate(model, data):\n    raise KeyError\n"
    )
    await site.begin(source, SITE)
    _, exact = await site.train()
    assert exact.tolist() == [2.0] + [0.0] * (ROWS - 1)
    _, noisy = await site.train(is_noiseless=False)
    assert noisy.std() > 1
    assert await site.trainers.evaluate(site.job, site.data, site.base, site.code) == EvaluateReply(())
    assert await site.trainers.check(site.job, site.data, site.base, site.base, site.code) == ("", "", "")
    assert [column.name for column in (await site.trainers.report(site.job)).columns] == ["other", "row"]


@pytest.mark.parametrize("privacy", [RECORD, SHARDS], ids=["record", "shard"])
async def test_the_first_parameters_and_the_export_are_made_without_data(site: Site, privacy: Privacy) -> None:
    for source, keys, summary in (
        ("def model(table):\n    return torch.nn.Linear(len(table), 1)\n", {}, BUILT_WITHOUT_DATA),
        ("def model():\n    return torch.nn.BatchNorm1d(1)\n", {}, KEEPS_STATISTICS),
        ("", {"publish": "a"}, EXPORTED_WITHOUT_DATA),
    ):
        with pytest.raises(AttemptFailed) as failed:
            await site.begin(source, privacy, **keys)
        assert (failed.value.summary, failed.value.cause) == (summary, "code")
    await site.begin("# not published", privacy)
    with pytest.raises(AttemptFailed, match=NO_EXAMPLE):
        await site.trainers.export(site.job, site.base, site.data, site.code)


async def test_an_own_loop_gets_noisy_gradients_that_no_seed_repeats(site: Site) -> None:
    source = """
def train(model, data):
    for _ in data.gradients(lambda outputs, targets: -5 * outputs):
        model.weight.data -= model.weight.grad
"""
    await site.begin(source, RECORD, batch=TRAINED)
    made, exact = await site.train()
    assert sorted(exact * TRAINED) == pytest.approx([0] * (ROWS - TRAINED) + [1] * TRAINED, abs=1e-4)
    assert made.samples == TRAINED
    first, second = [(await site.train(is_noiseless=False))[1] for _ in range(2)]
    assert ((first - second) * TRAINED).std() > 1
    assert "one by one" not in site.log()


@pytest.mark.parametrize(
    ("source", "summary"),
    [
        ("def train(model, data):\n    inputs, targets = data\n", NO_ROWS),
        (
            f"def load(table):\n    x = table['row']\n    return (x - x.mean())[:, None].repeat(1, {ROWS}), x\n",
            ACROSS_ROWS,
        ),
    ],
    ids=["plain loop", "scaler"],
)
async def test_usual_mistakes_end_the_job_with_their_reason(site: Site, source: str, summary: str) -> None:
    await site.begin(source, RECORD)
    with pytest.raises(AttemptFailed) as failed:
        await site.train()
    assert (failed.value.summary, failed.value.cause) == (summary, "code")
    if summary == ACROSS_ROWS:  # one row would move all counts
        with pytest.raises(AttemptFailed, match=ACROSS_ROWS):
            await site.trainers.evaluate(site.job, site.data, site.base, site.code)


async def test_no_row_decides_whether_a_round_fails(site: Site) -> None:
    source = """
model = lambda: torch.nn.Linear(1, 2)
def load(table):
    return 1 / (table["other"][:, None] - 1), table["row"]
"""
    await site.begin(source, RECORD, classes=(Classes("row", ("0", "1")),))
    made, values = await site.train()
    assert values.tolist() == parse(site.base.read_bytes()).values.tolist()
    assert (made.counts.rows, made.counts.actual) == (0, (0, 0))
    assert "counts as blank" in site.log()
    assert "none of the job's classes leave their rows without effect" in site.log()


@pytest.mark.parametrize("privacy", [SHARDS, SITE])
async def test_a_row_with_an_unlisted_class_reaches_no_training(site: Site, privacy: Privacy) -> None:
    (site.folder / "rows.csv").write_text("row,ill\n" + "".join(f"{n},{'ab?'[n % 3]}x\n" for n in range(ROWS)))
    source = "def train(model, data):\n    model.weight.data[0] = data[0].sum(0)\n"
    await site.begin(source, privacy, classes=(Classes("ill", ("ax", "bx")),))
    _, values = await site.train()
    assert {row % 3 for row in np.flatnonzero(values).tolist()} == {0, 1}, site.log()


async def test_held_out_rows_do_not_reach_the_update(site: Site) -> None:
    source = (
        "def evaluate(model, data):\n    model.weight.data += data[0].mean(0)\n    return {'logits': model(data[0]), "
        "'targets': data[1]}\n"
    )
    await site.begin(source, RECORD)
    with pytest.raises(AttemptFailed, match="may change no buffer"):
        await site.train()


def with_patients(site):
    Path(site.data.path).write_text("row,patient\n" + "".join(f"{row},P{row % 20}\n" for row in range(ROWS)))


@pytest.mark.system
async def test_all_rows_of_a_person_reach_the_same_shard(site):
    with_patients(site)
    source = "def train(model, data):\n    model.weight.data[0] = data[0].sum(0) * (1 + data[1].min()) / 10"
    await site.begin(source, replace(SHARDS, group_column="patient"))
    visits = (await site.train())[1].reshape(3, 20)
    assert np.count_nonzero(visits) == TRAINED, site.log()
    assert (visits == visits[0]).all()


@pytest.mark.system
async def test_the_weight_and_the_metrics_of_an_update_count_persons(site):
    with_patients(site)
    source = """
def model():
    return torch.nn.Linear(1, 2)
def load(table):
    return table["row"][:, None], (table["row"] > 30).long()
"""
    await site.begin(source, replace(RECORD, group_column="patient"))
    made, _ = await site.train()
    assert (made.samples, dict(made.metrics)["holdout"], made.counts.rows) == (18, 2, 2)


@pytest.mark.system
async def test_a_load_that_picks_two_rows_is_below_the_minimum(site):
    site.data = replace(site.data, minimum=Minimum(rows=5))
    await site.begin("", Privacy())
    with pytest.raises(AttemptFailed) as raised:
        await site.begin(
            "whole = load\ndef load(table):\n    return tuple(part[:2] for part in whole(table))", Privacy()
        )
    assert (raised.value.summary, raised.value.cause) == (BELOW_MINIMUM, "site")


@pytest.mark.system
@pytest.mark.parametrize("privacy", [RECORD, SITE], ids=["record", "site"])
async def test_code_sees_no_row_before_the_round_is_paid(site, privacy):
    (site.folder / "rows.csv").write_text("row,other\n" + "".join(f"{row},61873\n" for row in range(ROWS)))
    source = "plain = load\ndef load(table):\n    print(table['other'][0].item(), flush=True)\n    return plain(table)"
    await site.begin(source, privacy)
    pay = AsyncMock(side_effect=AttemptFailed("no budget"))
    with pytest.raises(AttemptFailed, match="no budget"):
        await site.trainers.train(site.job, site.data, 1, site.base, 0, code=site.code, pay=pay)
    assert "61873" not in site.log()
    await site.train()
    assert "61873" in site.log()
