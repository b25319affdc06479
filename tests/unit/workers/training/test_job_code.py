"""A job's own code in the trainer, without its sandbox."""

import hashlib
import os
import sys
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import onnx
import onnxruntime
import pytest
import torch
from safetensors.torch import load_file, save_file

from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.serving.named.model_names import Term, read_names
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    CheckReply,
    CheckRequest,
    EvaluateRequest,
    ExportRequest,
    InitialiseRequest,
    LoadRequest,
    LocalData,
    PrepareRequest,
    TrainReply,
    TrainRequest,
)
from agent.wire.data_report import ColumnInfo
from agent.workers.aggregation.parameter_files import parse
from agent.workers.training.state_dicts import list_personal
from agent.workers.training.trainer import CODE_PREFIX, Trainer
from tests.unit.workers.recipes_bench import JOB

MAIN = """
import torch
from torch import nn
from layers import normalised

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = normalised(2)

    def forward(self, rows):
        return self.body(rows).squeeze(1)

def load(table):
    return torch.stack([table["age"], table["BMI"]], 1), table["ill"].float()

def train(model, data, rate=0.1, steps=5):
    rows, ill = data
    optimizer = torch.optim.AdamW(model.parameters(), lr=rate)
    for _ in range(steps):
        some = torch.randint(len(rows), (16,))
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(model(rows[some]), ill[some]).backward()
        optimizer.step()

def evaluate(model, data):
    assert not model.training
    return {"right": ((model(data[0]) > 0) == data[1].bool()).float().mean()}
"""
LAYERS = """
from torch import nn

def normalised(width):
    return nn.Sequential(nn.BatchNorm1d(width), nn.Linear(width, 8), nn.Dropout(0.2), nn.ReLU(), nn.Linear(8, 1))
"""
OWN = replace(JOB, recipe="code", code=bytes(range(32)), dataset="patients")


@pytest.fixture(autouse=True)
def _threads_and_imports(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    """As ``agent.workers.training.trainer.run`` sets the process up; undone afterwards."""
    source = tmp_path / f"{CODE_PREFIX}{os.getpid()}"
    source.mkdir()
    monkeypatch.syspath_prepend(source)
    monkeypatch.delitem(sys.modules, "layers", raising=False)
    before = torch.get_num_threads()
    yield
    torch.set_num_threads(before)
    torch.use_deterministic_algorithms(mode=False)


@pytest.fixture
def data(tmp_path: Path) -> LocalData:
    random = np.random.default_rng(1)
    ages, weights = random.integers(20, 90, 200), random.normal(25, 4, 200).round(2)
    rows = (f"{age},{bmi},{'yes' if age + bmi > 80 else 'no'}" for age, bmi in zip(ages, weights, strict=True))
    path = tmp_path / "patients.csv"
    path.write_text("\n".join(["Age,bmi,ill", *rows]))
    return LocalData(str(path), holdout=0.2)


def prepared(folder, data, main=MAIN, job=OWN, arguments="", share=(), threads=1, base=None, secret=b"") -> Trainer:
    files = SourceFile("job.py", main.encode()), SourceFile("layers.py", LAYERS.encode())
    bundle = CodeBundle("job.py", files, classes=(Classes("ill", ("no", "yes")),), arguments=arguments, share=share)
    (folder / "bundle").write_bytes(bundle.packed())
    trainer = Trainer(folder, threads=threads)
    files = [os.open(path, os.O_RDONLY) for path in (folder / "bundle", base) if path]
    counts = trainer.answer(PrepareRequest(job, data, secret), files)
    for descriptor in files:
        os.close(descriptor)
    assert (counts.samples, counts.holdout) == ((160, 40) if data else (0, 0))
    trainer.answer(LoadRequest(), [])
    return trainer


def trained(folder: Path, data: LocalData, rounds: int = 1, **changes: object) -> str:
    """Digest of the parameters after some rounds at one site."""
    trainer = prepared(folder, data, **changes)
    trainer.answer(InitialiseRequest("0"), [])
    for number in range(1, rounds + 1):
        base = os.open(folder / str(number - 1), os.O_RDONLY)
        assert isinstance(trainer.answer(TrainRequest(number, 5, str(number)), [base]), TrainReply)
        os.close(base)
    return hashlib.sha256((folder / str(rounds)).read_bytes()).hexdigest()


def test_a_model_with_its_own_loop_learns_over_rounds(data: LocalData, tmp_path: Path) -> None:
    trained(tmp_path, data, rounds=6, arguments='{"rate": 0.05, "steps": 40}')
    trainer = prepared(tmp_path, data)
    found = []
    for number in ("0", "6"):
        parameters = os.open(tmp_path / number, os.O_RDONLY)
        (metric,) = trainer.answer(EvaluateRequest(), [parameters]).metrics
        os.close(parameters)
        assert metric[0] == "right"
        found.append(metric[1])
    assert found[0] < 0.8
    assert found[1] > 0.9
    last = parse((tmp_path / "6").read_bytes())
    assert last.label == f"code/{OWN.code.hex()}"
    assert last.tensors["body.0.num_batches_tracked"] == 6 * 40


def test_equal_seeds_give_identical_parameters(data: LocalData, tmp_path: Path) -> None:
    first = trained(tmp_path, data)
    torch.rand(7)
    assert trained(tmp_path, data) == first
    others = {
        trained(tmp_path, data, job=replace(OWN, seed=8)),
        trained(tmp_path, data, job=replace(OWN, proximal=5.0)),
        trained(tmp_path, data, arguments='{"rate": 0.2}'),
    }
    assert len({first, *others}) == 4


def test_noise_of_every_step_depends_on_the_secret_and_the_model_does_not(data, tmp_path, capsys):
    main = """
import torch
print("import", torch.rand(1).item())

def model():
    return torch.nn.Linear(1, 1)

def load(table):
    print("load", torch.rand(1).item())

def train(model, data):
    print("train", torch.rand(1).item())

def evaluate(model, data):
    print("evaluate", torch.rand(1).item())
    return {}
"""
    models, noise = set(), []
    for secret in (b"rome", b"rome", b"paris"):
        models.add(trained(tmp_path, data, rounds=2, main=main, secret=secret))
        noise.append(capsys.readouterr().out.splitlines())
    assert len(models) == 1
    assert noise[0] == noise[1]
    assert len({*noise[0], *noise[2]}) == 2 * 7


def test_scaffold_needs_the_default_loop(data: LocalData, tmp_path: Path) -> None:
    job = replace(OWN, correction="scaffold", learning_rate=0.01)
    with pytest.raises(AttemptFailed, match="the code has its own; leave out correction, or train"):
        prepared(tmp_path, data, job=job)
    default = MAIN.replace("def train(", "def own_loop(")
    trained(tmp_path, data, job=job, main=default)
    names = parse((tmp_path / "1").read_bytes()).tensors
    assert "~control/body.1.weight" in names


def test_without_data_the_model_is_built_and_an_error_has_its_place(data: LocalData, tmp_path: Path) -> None:
    prepared(tmp_path, None).answer(InitialiseRequest("0"), [])
    with pytest.raises(AttemptFailed, match=r"failed at job\.py:3; NameError: .*'Sequential'") as raised:
        prepared(tmp_path, None, "from torch import nn\ndef model():\n  return Sequential()")
    assert (raised.value.fault.kind, raised.value.fault.name) == ("NameError", "Sequential")
    with pytest.raises(AttemptFailed, match="KeyError: 'height'") as raised:
        prepared(tmp_path, data, MAIN.replace("BMI", "height"))
    assert (raised.value.fault.name, raised.value.fault.line) == ("height", 15)
    with pytest.raises(AttemptFailed, match="neither Model nor model"):
        prepared(tmp_path, None, "x = 1")
    with pytest.raises(AttemptFailed, match="shape depends on the data"):
        prepared(tmp_path, None, "def model(table): ...")
    with pytest.raises(AttemptFailed, match=r"job\.py:1; SyntaxError: .* was never closed"):
        prepared(tmp_path, None, "class Model(")


def test_a_failure_in_a_method_of_the_model_is_the_codes(data: LocalData, tmp_path: Path) -> None:
    state_dict = """
    def state_dict(self, *words, **named):
        raise SystemExit("no")

def load("""
    main = MAIN.replace("\ndef load(", state_dict, 1)
    with pytest.raises(AttemptFailed, match=r"failed at job.py:\d+.*SystemExit: no") as raised:
        prepared(tmp_path, data, main).answer(InitialiseRequest("0"), [])
    assert raised.value.fault.kind == "SystemExit"


def test_only_what_is_shared_travels_and_the_rest_stays_for_the_next_round(data, tmp_path) -> None:
    """A frozen layer, an adapter that travels, and a personal last layer."""
    main = (
        MAIN.replace(
            "        self.body = normalised(2)\n",
            """
        self.base = nn.Linear(2, 300).requires_grad_(False)
        self.adapter = nn.Linear(300, 1)
        self.personal = nn.Linear(1, 1)
""",
        )
        .replace("self.body(rows)", "self.personal(self.adapter(self.base(rows / 50)))")
        .replace('{"right": ', '{"right": model.personal.weight.sum(), "all": ')
    )
    share = ("adapter.*",)
    trained(tmp_path, data, rounds=2, main=main, share=share)
    update, stays = (parse((tmp_path / name).read_bytes()) for name in ("2", "personal-2"))
    assert update.outline() == {"adapter.bias": (1,), "adapter.weight": (1, 300)}
    assert stays.outline() == {"personal.bias": (1,), "personal.weight": (1, 1)}
    first, second = (parse((tmp_path / f"personal-{n}").read_bytes()) for n in (1, 2))
    trainer = prepared(tmp_path, data, main, share=share)
    base = os.open(tmp_path / "1", os.O_RDONLY)
    found = trainer.answer(TrainRequest(2, 5, "again"), [base]).metrics
    last = trainer.answer(EvaluateRequest(), [base]).metrics
    os.close(base)
    assert (tmp_path / "again").read_bytes() == (tmp_path / "2").read_bytes()
    assert dict(found)["right"] == pytest.approx(float(first.tensors["personal.weight"][0, 0]))
    assert dict(last)["right"] == pytest.approx(float(second.tensors["personal.weight"][0, 0]))
    with pytest.raises(AttemptFailed, match=r"would have personal\.weight untrained"):
        asked(trainer, ExportRequest("model.onnx", refuses_personal=True), tmp_path / "2")
    with pytest.raises(AttemptFailed, match=r"share matches no parameter.*adapter\.bias"):
        prepared(tmp_path, data, main, share=("head.*",)).answer(InitialiseRequest("0"), [])


@pytest.mark.slow
def test_the_base_is_part_of_the_model_and_no_round_sends_it(data, tmp_path) -> None:
    """In training, evaluation and export; the file has other names for it."""
    main = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.Linear(2, 3), nn.Linear(3, 1), nn.Flatten(0))

def load(table):
    return torch.stack([table["age"], table["bmi"]], 1) / 50, table["age"] / 50

def evaluate(model, data):
    return {"fixed": model[0].weight.sum()}
"""
    file = tmp_path / "model.safetensors"
    save_file({"weight": torch.full((3, 2), 7.0), "bias": torch.zeros(3).half()}, file)
    share = ("1.*",)
    job = replace(OWN, learning_rate=1e-4)
    trained(tmp_path, data, main=main, job=job, share=share, base=file)
    update = parse((tmp_path / "1").read_bytes())
    assert update.outline() == {"1.bias": (1,), "1.weight": (1, 3)}
    trainer = prepared(tmp_path, data, main, share=share, base=file)
    parameters = os.open(tmp_path / "1", os.O_RDONLY)
    assert trainer.answer(EvaluateRequest(), [parameters]).metrics == (("fixed", 42.0),)
    trainer.answer(ExportRequest("model.onnx"), [parameters])
    os.close(parameters)
    graph = onnx.load(tmp_path / "model.onnx").graph
    weights = {tensor.name: onnx.numpy_helper.to_array(tensor) for tensor in graph.initializer}
    assert any(weight.shape in {(3, 2), (2, 3)} and (weight == 7.0).all() for weight in weights.values())


def test_a_site_without_the_data_names_the_columns_that_others_have_reported(tmp_path: Path, data: LocalData) -> None:
    main = MAIN.replace(
        '"right": ((model(data[0]) > 0) == data[1].bool()).float().mean()',
        '"logits": model(data[0]), "targets": data[1]',
    )
    main += "\ndef example():\n    return torch.zeros(1, 2)"
    trained(tmp_path, data, main=main)
    columns = (ColumnInfo("age", "numbers"), ColumnInfo("bmi", "numbers"), ColumnInfo("ill", "classes"))
    asked(prepared(tmp_path, None, main), ExportRequest("model.onnx", columns=columns), tmp_path / "1")
    (note,) = onnx.load(tmp_path / "model.onnx").metadata_props
    names = read_names(note.value)
    assert (names.terms, names.prediction.classes) == ({"rows": (Term("age"), Term("bmi"))}, ("no", "yes"))


def test_files_may_be_written_as_usual(tmp_path: Path) -> None:
    """Data classes with annotations as text look into their module; a script's last lines are not run."""
    trainer = prepared(
        tmp_path,
        None,
        """
from __future__ import annotations
from dataclasses import dataclass
from torch import nn

@dataclass
class Sizes:
    hidden: int = 3

def model(sizes=Sizes()):
    return nn.Linear(1, sizes.hidden)

if __name__ == "__main__":
    raise SystemExit("not as a script")
""",
    )
    trainer.answer(InitialiseRequest("0"), [])
    assert parse((tmp_path / "0").read_bytes()).outline() == {"bias": (3,), "weight": (3, 1)}


def test_threads_do_not_change_the_result(data: LocalData, tmp_path: Path) -> None:
    """Threads that add gradients in any order would: half of the runs differed."""
    main = """
import torch
from torch import nn

def model():
    return nn.ParameterList([torch.zeros(7)])

def load(table):
    return torch.rand(200_000)

def train(model, data):
    places = torch.arange(len(data)) % 7
    (model[0][places] * data).sum().backward()
    with torch.no_grad():
        model[0] += model[0].grad / len(data)

def evaluate(model, data):
    return {}
"""
    found = {trained(tmp_path, data, main=main, threads=2) for _ in range(6)}
    assert len(found) == 1


LAZY = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.LazyLinear(3), nn.LazyBatchNorm1d(), nn.LazyLinear(1), nn.Flatten(0))

def load(table):
    return torch.stack([table["age"], table["BMI"]], 1) / 50, table["ill"].float()
"""


def test_lazy_layers_get_their_shape_from_the_data(data: LocalData, tmp_path: Path) -> None:
    trainer = prepared(tmp_path, data, LAZY)
    trainer.answer(InitialiseRequest("initial"), [])
    first = parse((tmp_path / "initial").read_bytes()).tensors
    assert first["0.weight"].shape == (3, 2)
    assert first["1.num_batches_tracked"] == 0, "the input for the shape does not count"
    with (tmp_path / "initial").open("rb") as start:
        trainer.answer(TrainRequest(1, 1, "update"), [start.fileno()])
    assert (parse((tmp_path / "update").read_bytes()).tensors["2.weight"] != first["2.weight"]).any()
    with pytest.raises(AttemptFailed, match="depends on the data"):
        prepared(tmp_path, None, LAZY)
    with pytest.raises(AttemptFailed, match=r"lazy layers .* define example"):
        prepared(tmp_path, data, LAZY.replace("return torch.stack", "return 1, torch.stack"))
    example = "\ndef example():\n    return torch.zeros(1, 2)\n"
    prepared(tmp_path, None, LAZY + example).answer(InitialiseRequest("same"), [])
    assert (tmp_path / "same").read_bytes() == (tmp_path / "initial").read_bytes()


def test_a_model_of_several_inputs_is_given_the_first_row_of_each(data, tmp_path) -> None:
    main = """
import torch
from torch import nn

class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.out = nn.LazyLinear(2)

    def forward(self, ages, weights):
        return self.out(torch.cat([ages, weights], 1))

def load(table):
    return (table["age"][:, None], table["BMI"][:, None].expand(-1, 3)), table["ill"]
"""
    prepared(tmp_path, data, main).answer(InitialiseRequest("0"), [])
    assert parse((tmp_path / "0").read_bytes()).tensors["out.weight"].shape == (2, 4)


def test_a_model_that_would_be_downloaded_is_told_how_to_come_along(data, tmp_path) -> None:
    main = """
def from_pretrained(name):
    raise OSError("we could not connect to huggingface.co")

def model():
    return from_pretrained("bert")
"""
    with pytest.raises(AttemptFailed, match=r"sites download nothing: .* as base in the job file"):
        prepared(tmp_path, data, main)


BACKBONE = """
import torch
from torch import nn

def model():
    return nn.Sequential(nn.BatchNorm1d(2), nn.Linear(2, 2))

def load(table):
    return torch.stack([table["age"], table["bmi"]], 1), table["ill"]
"""
OWN_LOOP = """
def train(model, data):
    model.train()
    optimizer = torch.optim.SGD(model[1].parameters(), 0.1)
    for _ in range(30):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(data[0]), data[1]).backward()
        optimizer.step()
"""


def asked(trainer: Trainer, request: object, *files: Path):
    with ExitStack() as stack:
        return trainer.answer(request, [stack.enter_context(file.open("rb")).fileno() for file in files])


@pytest.mark.parametrize("train", ["", OWN_LOOP], ids=["default", "own"])
def test_a_frozen_backbone_keeps_its_statistics(train, data, tmp_path) -> None:
    """The reference is the model as a user builds it from the base and the result."""
    norm = torch.nn.BatchNorm1d(2)
    norm.running_mean, norm.running_var = torch.tensor([30.0, 30.0]), torch.tensor([900.0, 100.0])
    save_file(norm.state_dict(), tmp_path / "base")
    job = {"main": BACKBONE + train, "share": ("1.*",), "base": tmp_path / "base"}
    trained(tmp_path, data, rounds=3, **job)
    trainer = prepared(tmp_path, data, **job)
    found = asked(trainer, EvaluateRequest(), tmp_path / "3")
    model = torch.nn.Sequential(norm, torch.nn.Linear(2, 2)).eval()
    model.load_state_dict(load_file(tmp_path / "3"), strict=False)
    inputs, labels = trainer._loaded[1]
    loss = torch.nn.functional.cross_entropy(model(inputs), labels).item()
    assert dict(found.metrics)["loss"] == pytest.approx(loss, rel=1e-5)
    assert dict(found.metrics)["accuracy"] > 0.8
    assert not found.is_personal


def test_only_trained_tensors_that_are_shared_under_no_name_count_as_personal() -> None:
    model = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 2), torch.nn.Linear(2, 2, bias=False))
    model[2].weight = model[1].weight
    assert list_personal(model, ()) == []
    assert list_personal(model, ("0.weight", "0.bias", "2.*")) == ["1.bias", "0.running_mean"]
    model[0].requires_grad_(requires_grad=False)
    assert list_personal(model, ("1.*",)) == []


def test_a_metric_that_varies_by_itself_does_not_make_frozen_statistics_personal(data, tmp_path) -> None:
    save_file(torch.nn.BatchNorm1d(2).state_dict(), tmp_path / "base")
    main = f"{BACKBONE}calls = []\ndef evaluate(model, data):\n    calls.append(1)\n    return {{'calls': len(calls)}}"
    job = {"main": main, "share": ("1.*",), "base": tmp_path / "base"}
    trained(tmp_path, data, **job)
    assert not asked(prepared(tmp_path, data, **job), EvaluateRequest(), tmp_path / "1").is_personal


EVALUATIONS = {
    "default": "",
    "own": "return {'error': (model(data[0]).softmax(1)[:, 1] - data[1]).abs().mean()}",
    "layers": "return {'size': model[1](model[0](data[0])).abs().mean()}",
    "batch statistics": "return {'size': model.train()(data[0]).abs().mean()}",
    "clock": "import time; model(data[0]); return {'ns': time.perf_counter_ns() % 1000}",
}


@pytest.mark.slow
def test_the_exported_file_is_evaluated_as_the_job_evaluates(data, tmp_path) -> None:
    def check(evaluation: str, **job: object) -> CheckReply:
        body = EVALUATIONS[evaluation]
        main = BACKBONE + (body and f"def evaluate(model, data):\n    {body}")
        trainer = prepared(tmp_path, data, main, **job)
        return asked(trainer, CheckRequest(), tmp_path / "1", tmp_path / "model.onnx")

    def export(**job: object) -> Trainer:
        trained(tmp_path, data, main=BACKBONE, **job)
        trainer = prepared(tmp_path, data, BACKBONE, **job)
        asked(trainer, ExportRequest("model.onnx"), tmp_path / "1")
        return trainer

    export()
    assert [name for name in EVALUATIONS if not check(name).agrees] == ["batch statistics"]

    share = ("*.weight", "*.bias")  # without the statistics
    trainer = export(share=share)
    evaluated, found = (asked(trainer, EvaluateRequest(), tmp_path / "1"), check("default", share=share))
    assert evaluated.is_personal
    inputs, labels = (tensor.numpy() for tensor in trainer._loaded[1])
    session = onnxruntime.InferenceSession(tmp_path / "model.onnx", providers=["CPUExecutionProvider"])
    real = (session.run(None, {"input": inputs})[0].argmax(1) == labels).mean()
    assert found == CheckReply(False, evaluated.metrics[:1], (("accuracy", real),))
    assert check("own", share=share).figure[0][0] == "error"
    assert check("layers", share=share) == CheckReply(False)


def test_a_tied_weight_that_travels_under_one_name_is_the_mean(data, tmp_path) -> None:
    main = (
        BACKBONE
        + """
def model():
    layers = nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2))
    layers[1].weight = layers[0].weight
    return layers

def evaluate(model, data):
    return {"weight": model[0].weight[0, 0]}
"""
    )
    job = {"main": main, "share": ("0.*", "1.bias"), "job": replace(OWN, learning_rate=1e-4)}
    trained(tmp_path, data, **job)
    found = asked(prepared(tmp_path, data, **job), EvaluateRequest(), tmp_path / "0")
    assert found.metrics == (("weight", load_file(tmp_path / "0")["0.weight"][0, 0].item()),)


@pytest.mark.parametrize(
    ("taken", "arguments", "whole_round", "wanted"),
    [("round", "", 0, 4), ("*, round", "", 9, 9), ("round=7", "", 0, 7), ("round", '{"round": 7}', 0, 7)],
)
def test_train_gets_the_rounds_number_unless_the_name_has_a_value(
    data: LocalData, tmp_path: Path, capsys, *, taken, arguments, whole_round, wanted
) -> None:
    main = f"{MAIN}\ndef train(model, data, {taken}):\n    print('ROUND', round)\n"
    trainer = prepared(tmp_path, data, main, arguments=arguments)
    trainer.answer(InitialiseRequest("0"), [])
    with (tmp_path / "0").open("rb") as base:
        trainer.answer(TrainRequest(4, 5, "4", whole_round=whole_round), [base.fileno()])
    assert f"ROUND {wanted}\n" in capsys.readouterr().out
