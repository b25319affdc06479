"""``start`` in a job file: sites get a copy that names the job's residency, and take no other."""

import asyncio
from dataclasses import replace
from itertools import count
from pathlib import Path
from random import Random

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from agent.cli.jobs.start_parameters import describe_unpaired, former_numbers, prepared_start
from agent.drivers.training.processes import Trainers
from agent.foundation.errors import AtollError
from agent.logic.federation.job_spec import parse_job_spec
from agent.logic.federation.state.effect_queue import JobEnv, Outbox
from agent.logic.federation.submitted_file_fetch import StartCopy
from agent.logic.training.trainer_messages import AttemptFailed
from agent.wire.catalog_documents import Job
from tests.unit.workers.recipes_bench import JOB


def prepared(folder: Path, start: str):
    spec = parse_job_spec({"name": "a", "dataset": "b", "recipe": "mnist-2nn", "start": start, "residency": ["DE"]})
    return prepared_start(spec, folder / "job.toml", pytest.fail)


@pytest.fixture
def result(tmp_path: Path) -> Path:
    path = tmp_path / "final.safetensors"
    save_file({"weight": np.arange(6, dtype=np.float32)}, path, {"atoll": "code/00"})
    (tmp_path / "job.json").write_text('{"id": "earlier-00000001"}')
    return path


def test_the_copy_has_the_same_tensors_and_names_its_job(result: Path):
    with prepared(result.parent, result.name) as start:
        assert load_file(start.path)["weight"].tolist() == [*range(6)]
        assert start.job == "earlier-00000001"
        assert is_passed_on(start.path, replace(JOB, residency=("DE",)))


def is_passed_on(file: Path, job: Job) -> bool:
    """Whether a site that has the job's start lets others fetch it."""
    outbox = Outbox(count().__next__, b"")
    copy = StartCopy(JobEnv(job, b"", outbox, None), Random(0), tuple, lambda _: None)
    copy.blob_read(copy.digest, file.read_bytes(), 0.0)
    return bool(outbox.take())


def test_a_blob_of_another_job_is_neither_passed_on_nor_used(result: Path):
    anywhere = replace(JOB, residency=())
    with prepared(result.parent, result.name) as start:
        for file in (result, start.path):
            assert not is_passed_on(file, anywhere)
            with pytest.raises(AttemptFailed, match="a blob of another job"):
                asyncio.run(Trainers(jobs_dir=result.parent).initialise(anywhere, start=file))


@pytest.mark.parametrize(
    ("start", "saying"),
    [
        ("model.pt/x", "write the id of a job"),
        ("a-00000001:last", "ID:best"),
        ("none.safetensors", "none.safetensors"),
        ("cut.safetensors", "cut off"),
    ],
)
def test_a_wrong_start_is_explained(result: Path, start: str, saying: str):
    result.with_name("cut.safetensors").write_bytes(result.read_bytes()[:-1])
    with pytest.raises(AtollError, match=saying), prepared(result.parent, start):
        pass


@pytest.mark.parametrize(
    ("names", "former"),
    [
        (["yes", "*", "no"], [1, 2, 0]),
        (["YES", "*"], [1, 2, 0]),
        (["no", "yes", "maybe", "*"], [0, 1, 3, 2]),
        (["Yes", "no", "*", "yes"], [3, 0, 2, 1]),
    ],
)
def test_each_class_is_traced_to_its_former_number(names, former):
    assert former_numbers({"Ill": ["no", "yes", "*"]}, {"ill": names}) == {"ill": former}


@pytest.mark.parametrize("names", [["No", "yes", "*"], ["no", "yes", "*", "maybe"], ["nein", "ja", "*"]])
def test_classes_may_be_appended_or_renamed(names):
    assert not former_numbers({"ill": ["no", "yes", "*"]}, {"ill": names, "smokes": ["yes", "no"]})


@pytest.mark.parametrize(("names", "former"), [("cab", [2, 0, 1]), ("dabc", [3, 0, 1, 2])])
def test_a_renamed_column_is_recognized_by_its_classes(names, former):
    earlier = {"health": [*"abc"], "feed": [*"xy"]}
    classes = {"label": [*names], "food": [*"xy"]}
    assert former_numbers(earlier, classes) == {"label": former}
    assert not [*describe_unpaired(earlier, classes)]


@pytest.mark.parametrize(
    ("earlier", "others"),
    [
        ({"ill": [*"ab"], "smokes": [*"ba"]}, {}),
        ({"ill": [*"ab"]}, {"smokes": [*"ab"]}),
        ({"ill": [*"ab"]}, {"ill": [*"ab"]}),
        ({"ill": [*"axy"]}, {}),
    ],
)
def test_a_column_that_may_be_a_renamed_one_moves_nothing_and_is_named(earlier, others):
    classes = {"label": [*"ba"], **others}
    assert not former_numbers(earlier, classes)
    (warning,) = describe_unpaired(earlier, classes)
    assert "no column 'label'" in warning


def test_a_file_of_an_unknown_job_warns_that_its_classes_cannot_move(result, capsys):
    copy = result.rename(result.with_name("copy.safetensors"))
    keys = {"name": "a", "dataset": "b", "code": "a.py", "start": copy.name, "classes": {"ill": ["no", "yes"]}}
    with prepared_start(parse_job_spec(keys), copy.with_name("job.toml"), pytest.fail):
        assert "does not tell the order" in capsys.readouterr().err
