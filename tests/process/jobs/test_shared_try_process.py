"""``atoll job try`` runs jobs with a shared dataset, or with a length of rounds, as a cluster would."""

import json
import re
from pathlib import Path

import pytest
import torch
from preloaded import preloaded
from safetensors.torch import load_file

from agent.logic.training.code_report_filter import FITTED_TO_BATCH, MAYBE_FITTED_TO_BATCH

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]

TRAINED, HELD = 150, 20
COUNTING = """
import torch

def model():
    return torch.nn.Embedding.from_pretrained(torch.zeros(170, 1), freeze=False)

def example():
    return torch.zeros(1, dtype=torch.int64)

def load(table):
    assert [chat[0]["content"] for chat in table["messages"]] == [f" {number}" for number in table["number"].tolist()]
    return table["number"]

def evaluate(net, data):
    return {"loss": net(data).sum().item()}

def count(net, numbers):
    net.weight.data[:, 0] += torch.bincount(numbers, minlength=170)
"""
WITH_RUN = f"""{COUNTING}
def train(net, data, run):
    for numbers in run.batches(data):
        count(net, numbers)
"""
WITHOUT_RUN = f"""{COUNTING}
def train(net, data):
    count(net, data)
"""


@pytest.fixture
def data(tmp_path: Path) -> Path:
    for role, numbers in (("train", range(TRAINED)), ("val", range(TRAINED, TRAINED + HELD))):
        records = (
            {"number": number, "x": number % 7, "kind": "ab"[number % 7 > 3], "messages": [{"content": f" {number}"}]}
            for number in numbers
        )
        (tmp_path / "data" / role).mkdir(parents=True)
        (tmp_path / "data" / role / "0.jsonl").write_text("".join(f"{json.dumps(record)}\n" for record in records))
    return tmp_path / "data"


def try_job(data: Path, source: str, keys: str, *words: object, dataset: str = "shared:corpus", status: int = 0):
    (data.parent / "main.py").write_text(source)
    (job := data.parent / "job.toml").write_text(f'name = "a"\ncode = "main.py"\ndataset = "{dataset}"\n{keys}')
    words = ("job", "try", job, "--data", data, "--out", data.parent / "out", *words)
    done = preloaded(for_sites=True).run([*map(str, words)], "", "", 500)
    assert done.returncode == status, done.stdout + done.stderr
    return done


def result(data: Path) -> torch.Tensor:
    return load_file(data.parent / "out/final.safetensors")["weight"].flatten()


@pytest.mark.parametrize("source", [WITH_RUN, WITHOUT_RUN])
def test_two_epochs_use_each_sample_twice_and_none_for_validation(source, data) -> None:
    keys = 'types = { number = "int64" }\nepochs = 2\nround_steps = 5\nbatch = 10'
    told = json.loads(try_job(data, source, keys, "--sites", 3, "--json").stdout)
    assert [tried["samples"] for tried in told["rounds"]] == [[50, 50, 50]] * 2
    assert (told["samples"], told["rounds"][-1]["totals"]["passes"]) == ([100, 100, 100], 2)
    assert (3 * result(data)).tolist() == pytest.approx([2] * TRAINED + [0] * HELD)


def test_the_default_loop_learns_classes_and_the_model_is_built_from_a_table_and_exported(data) -> None:
    source = (
        "import torch\nclass Model(torch.nn.Linear):\n    def __init__(self, table):\n"
        "        super().__init__(load(table)[0].shape[1], 2)\n"
        "def load(table):\n    return table['x'][:, None] - 3.5, table['kind']\n"
    )
    keys = 'classes = { kind = ["a", "b"] }\nrounds = 2\nround_seconds = 0.5\nbatch = 8\nlearning_rate = 0.5'
    done = try_job(data, source, f'{keys}\nprocesses = 2\npublish = "a"')
    assert "2 sites share 150 samples, and evaluate on the same 20 others" in done.stdout
    assert re.search(r"^ +2 +1.0000 ", done.stdout, re.MULTILINE), done.stdout
    assert "applications send column 'x'" in done.stdout
    assert "WARNING" not in done.stdout
    assert "atoll:" not in done.stderr


def test_updates_are_weighted_by_the_tokens_that_private_data_report(tmp_path) -> None:
    (rows := tmp_path / "rows.csv").write_text("number\n" + "".join(f"{number}\n" for number in range(40)))
    source = """
import os, torch
model = lambda: torch.nn.Linear(1, 1)
load = lambda table: table["number"][:, None]
evaluate = lambda net, data: {"loss": 0.0}
def train(net, data, run):
    is_first = "site-1" in os.getcwd()
    for _ in run.batches(data):
        net.weight.data.fill_(run.step if is_first else 0)
        run.report(tokens=30 if is_first else 10)
"""
    done = try_job(rows, source, "rounds = 2\nround_steps = 3\nbatch = 2", dataset="rows")
    assert result(rows).item() == 5 * 30 / 40
    assert "trained: 6 steps, 240 tokens" in done.stdout


def test_a_table_of_paths_is_weighted_by_the_samples_that_load_makes(tmp_path) -> None:
    for name, size in {"train/0.bin": 10, "train/1.bin": 30, "val/0.bin": 1000}.items():
        (file := tmp_path / "tokens" / name).parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(bytes(size))
    source = """
import numpy, torch
model = lambda: torch.nn.Linear(1, 1)
load = lambda table: numpy.concatenate([numpy.fromfile(path, numpy.uint8) for path in table["path"]])
evaluate = lambda net, data: {"loss": 0.0}
def train(net, data):
    net.weight.data.fill_(len(data))
"""
    try_job(tmp_path / "tokens", source, "rounds = 1", dataset="tokens")
    assert result(tmp_path / "tokens").item() == (10 * 10 + 30 * 30) / 40


def test_tokens_are_cut_as_the_options_say(tmp_path) -> None:
    (tokens := tmp_path / "tokens.bin").write_bytes(b"".join((at % 5).to_bytes(2, "little") for at in range(300)))
    source = (
        "import torch\nmodel = lambda: torch.nn.Embedding(5, 5)\n"
        "load = lambda table: (table['tokens'][:, 1], table['tokens'][:, 2])\n"
    )
    done = try_job(tokens, source, "epochs = 1", "--dtype", "uint16", "--sequence", 3, "--holdout", 0.2)
    assert "2 sites share 80 samples, and evaluate on the same 20 others" in done.stdout
    assert "stopped early" not in done.stdout


def test_a_load_that_scales_each_batch_is_refused_and_one_that_may_do_so_gets_a_warning(data) -> None:
    source = (
        "import torch\nmodel = lambda: torch.nn.Linear(1, 1)\n"
        "load = lambda table: ((table['x'] - table['x'].mean() + %s)[:, None], table['x'])\n"
    )
    keys, words = "rounds = 1\nround_steps = 1", ("--sites", 1)
    assert FITTED_TO_BATCH in try_job(data, source % "0", keys, *words, status=1).stderr
    assert MAYBE_FITTED_TO_BATCH in try_job(data, source % "torch.rand(table.count)", keys, *words).stdout
