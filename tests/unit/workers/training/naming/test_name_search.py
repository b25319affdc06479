"""What is found out about a job's code, checked by sending the gateway's conversion the rows of the data set."""

import csv
import io
import json
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from PIL import Image

from agent.foundation.errors import UsageError
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.input_conversion import read_question
from agent.logic.serving.named.model_names import NOTE, read_names
from agent.logic.training.trainer_messages import LocalData
from agent.workers.bundles.bundle_module import BundleModule
from agent.workers.data.data_use import read_for_job
from agent.workers.job_load.load_model import LoadModel
from agent.workers.python_models.cancellation import Interruption
from agent.workers.training.answers.served_code import DTYPES
from agent.workers.training.column_notations import add_notations
from agent.workers.training.export import named_inputs
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming import name_search
from agent.workers.training.naming.name_search import find_names
from agent.workers.training.naming.preprocessing import Preprocessing
from agent.workers.training.naming.row_tables import kept_rows, made_up_sample, real_sample

CLASSES = {"ill": ("no", "yes", "perhaps"), "ward": ("", "east", "west", "*"), "label": ("cat", "dog")}
TYPES = (("seen", "date"), ("stamp", "int64"))
HEAD = "import torch\nfrom torch import nn\nF = nn.functional\n"
STACK = "torch.stack([t['bmi'], t['age']], 1)"
ROWS = [
    {
        "Age": 20 + 7 * at % 61,
        "BMI": 18.25 + at * 0.371,
        "sugar": None if at % 3 == 0 else 80.5 + at,
        "ward": ["east", "West", None, "roof"][at % 4],
        "day": f"2024-03-{1 + at % 28:02}T02:00:00+02:00",
        "seen": f"2024-03-01T10:00:{at:02}",
        "stamp": 1_767_225_611 + at,
        "note": f" pain level {at % 5} ",
        "ill": ["no", "yes", "perhaps"][at % 3],
        "grade": 1 + at % 3,
        "cost": 913.37 + at * at,
    }
    for at in range(40)
]


class Job:
    """A job's code, its names, and a model that answers as a site would."""

    def __init__(self, folder, source, data=None, *, has_data=True, types=()):
        if data is None:
            with (data := folder / "rows.csv").open("w", newline="") as file:
                writer = csv.DictWriter(file, ROWS[0])
                writer.writeheader()
                writer.writerows(ROWS)
        classes = tuple(Classes(*pair) for pair in CLASSES.items())
        files = (SourceFile("job.py", (HEAD + source).encode()),)
        bundle = CodeBundle("job.py", files, classes=classes, types=(*TYPES, *types))
        self.folder, self.bundle = folder / "code", bundle
        table, _ = read_for_job(LocalData(str(data), holdout=0.0), bundle, is_recipe=False)
        costs = table.take(range(table.count)).get("cost", torch.zeros(0)).tolist()
        self.rows = [ROWS[round((cost - 913) ** 0.5 - 0.2)] for cost in costs]
        """Those that are not held out."""
        kept, code = kept_rows(table), JobCode(bundle, self.folder)
        self.model = code.model(None).eval()
        names = tuple(named_inputs(self.model, (torch.zeros(1),) * 9))
        self.inputs = Preprocessing(code.function, names).of_table(table, self.model)
        """What the model gets in the job's evaluation of all rows."""
        read = [info for info in table.infos if info.name in table.reads]
        example = {name: tensor[:1] for name, tensor in self.inputs.items()}
        sample = (
            partial(real_sample, kept, bundle, is_folder=data.is_dir())
            if has_data
            else partial(made_up_sample, read, bundle, example[names[0]].shape)
        )
        self.note = find_names(self.model, example, code, bundle, self.folder, sample, b"\xab" * 32).written()
        self.names = read_names(self.note)
        kinds = {dtype: DATATYPES[name] for name, dtype in DTYPES.items()}
        specs = [TensorSpec(name, kinds[tensor.dtype], (-1, *tensor.shape[1:])) for name, tensor in example.items()]
        output = TensorSpec("output", DATATYPES["FP32"], (-1,))
        published = add_notations(self.names, read).written()
        self.signature = Signature("m", "1", tuple(specs), (output,), notes=((NOTE, published),))

    def ask(self, body, content_type="application/json"):
        """Return the inputs that the model gets, and the answer."""
        question, from_code = read_question(body, content_type, self.signature), b""
        if question.needs_code:
            fields = {field.name: field.content for field in question.for_code()}
            code = LoadModel(BundleModule(self.bundle, self.folder), "m", "1-load", None, NoDeadline())
            from_code = next(code.answers(fields | {"task": json.loads(fields["task"])}))
        request, at = question.request(from_code)
        inputs = []
        for tensor in json.loads(request[:at])["inputs"]:
            end = at + tensor["parameters"]["binary_data_size"]
            flat = torch.frombuffer(bytearray(request[at:end]), dtype=DTYPES[tensor["datatype"]])
            inputs, at = [*inputs, flat.reshape(tensor["shape"])], end
        scores = self.model(*inputs)
        output = {"name": "output", "shape": scores.shape, "data": scores.flatten().tolist()}
        response = question.response(json.dumps({"outputs": [output]}).encode(), None)
        return inputs, json.loads(response.body)

    def answers(self):
        """Send all rows; the model must get what it has got in the evaluation."""
        wanted = {column.name for column in self.names.columns}
        rows = [{key: cell for key, cell in row.items() if key.lower() in wanted} for row in self.rows]
        inputs, answers = self.ask(json.dumps(rows).encode())
        for found, right in zip(inputs, self.inputs.values(), strict=True):
            torch.testing.assert_close(found, right, atol=1e-4, rtol=1e-5, equal_nan=True)
        return answers

    @property
    def columns(self):
        return sorted(column.name for column in self.names.columns)


class NoDeadline(Interruption):
    def __init__(self):
        pass

    def begin(self, *_):
        pass

    def run(self, code):
        return code()


@pytest.fixture(autouse=True)
def _imports(monkeypatch):
    monkeypatch.setattr("agent.workers.job_load.load_model.load_without_workers", lambda: None)
    yield
    sys.modules.pop("own_code", None)


def source(inputs, width=2, target="t['ill']", outputs=3, more=""):
    return f"def model(): return nn.Linear({width}, {outputs})\ndef load(t): return {inputs}, {target}\n{more}"


LINEAR = {
    "in its own order": (STACK, 2, ["age", "bmi"]),
    "a loop": ("torch.stack([t[n] for n in t if n in ('age', 'cost', 'ill') and n != 'ill'], 1)", 2, ["age", "cost"]),
    "a loop that looks at types": (
        "torch.stack([c for n, c in t.items() if torch.is_tensor(c) and c.is_floating_point() and n < 'd'], 1)",
        3,
        ["age", "bmi", "cost"],
    ),
    "standardized": (f"({STACK} - torch.tensor([27., 55.])) / torch.tensor([4.1, 13.])", 2, ["age", "bmi"]),
    "a date": ("torch.stack([(t['day'] - 19800) / 30, 1 - t['age']], 1)", 2, ["age", "day"]),
    "missing cells": (
        (
            "torch.stack([t['sugar'].nan_to_num(90), t['sugar'].isnan().float(), torch.where(t['bmi'].isnan(), 25, "
            "t['bmi'])], 1)"
        ),
        3,
        ["bmi", "sugar"],
    ),
    "one-hot": ("torch.cat([F.one_hot(t['ward'], 4), t['age'][:, None]], 1)", 5, ["age", "ward"]),
    "a constant": ("torch.stack([t['age'], torch.ones(len(t['age']))], 1)", 2, ["age"]),
    "sliced from a matrix": ("torch.stack([t['age'], t['bmi'], t['ill']], 1)[:, :2]", 2, ["age", "bmi"]),
}
OF_CODE = {
    "one odd value": (f"torch.where({STACK} == 999, 60, {STACK})", 2, ["age", "bmi"]),
    "a far limit": (f"{STACK}.clamp(max=1e9)", 2, ["age", "bmi"]),
    "in Python": ("torch.tensor([[0. if a == 999 else a] for a in t['age'].tolist()])", 1, ["age"]),
    "partly in numpy": ("torch.stack([t['bmi'], torch.from_numpy(t['age'].numpy().clip(-1e9))], 1)", 2, ["age", "bmi"]),
    "a ratio": ("(t['bmi'] / t['age'])[:, None]", 1, ["age", "bmi"]),
    "a sum": ("(t['bmi'] + t['age'])[:, None]", 1, ["age", "bmi"]),
    "a column with a rare effect": ("torch.stack([t['bmi'], (t['cost'] == 7).float()], 1)", 2, ["bmi", "cost"]),
    "by class": ("(t['age'] * (t['ward'] == 2))[:, None]", 1, ["age", "ward"]),
    "text": ("torch.tensor([[len(s), float(s[-1])] for s in t['note']])", 2, ["note"]),
}


@pytest.mark.parametrize("name", [*LINEAR, *OF_CODE])
def test_rows_reach_the_model_as_in_training(tmp_path, name) -> None:
    inputs, width, columns = (LINEAR | OF_CODE)[name]
    job = Job(tmp_path, source(inputs, width))
    assert job.columns == columns, job.note
    assert bool(job.names.code) == (name in OF_CODE), job.note
    right = job.model(*job.inputs.values()).softmax(1).tolist()
    for answer, wanted in zip(job.answers(), right, strict=True):
        assert answer["probabilities"] == pytest.approx(dict(zip(CLASSES["ill"], wanted, strict=True)), abs=2e-3)
        assert answer["class"] == max(answer["probabilities"], key=answer["probabilities"].get)


@pytest.mark.parametrize("has_data", [True, False])
@pytest.mark.parametrize("seconds", ["(t['seen'] - 19783) * 86400 / 7 - 5142", "t['stamp'] - 1_767_225_611"])
def test_times_reach_the_served_model_to_the_second(tmp_path, seconds, has_data) -> None:
    job = Job(tmp_path, source(f"({seconds}).float()[:, None]", 1), has_data=has_data)
    assert len(next(iter(job.inputs.values())).unique()) == len(job.answers())


@pytest.mark.parametrize("name", ["standardized", "one-hot", "missing cells", "a ratio"])
def test_the_note_is_the_same_without_any_data(tmp_path, name) -> None:
    """So it holds no cell, and a site without the data set can export the model."""
    text = source(*(LINEAR | OF_CODE)[name][:2])
    assert Job(tmp_path, text).note == Job(tmp_path, text, has_data=False).note


FITTED = (
    f"MEAN = []\ndef centred(x):\n    MEAN.append(x.mean(0))\n    return x - MEAN[0]\n{source(f'centred({STACK})')}"
)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        (source(f"{STACK} - {STACK}.mean(0)"), name_search.OTHER_VALUES),
        (FITTED, name_search.OTHER_VALUES),
        (source(f"{STACK} + torch.randn(1, 2)"), name_search.OTHER_VALUES),
        (source("t['ward'].unique(return_inverse=True)[1].float()[:, None]", 1), name_search.OTHER_VALUES),
        (source("t['age'].unfold(0, 2, 1)", target="t['ill'][1:]"), name_search.NOT_ALONE),
        (source(STACK, target="torch.tensor([int(s[-1]) % 3 for s in t['note']])"), name_search.TEXT_TARGET),
    ],
)
def test_what_cannot_be_shown_for_single_rows_gets_no_names(tmp_path, text, reason) -> None:
    job = Job(tmp_path, text)
    assert json.loads(job.note) == {"tensors_only": reason}
    with pytest.raises(UsageError, match="takes only tensors") as caught:
        job.ask(b'{"age": 61}')
    assert caught.value.why == reason


def test_code_that_needs_a_file_which_serving_sites_lack_gets_no_names(tmp_path) -> None:
    """As the vocabulary of a base, which sites write beside the code."""
    (tmp_path / "code").mkdir()
    (tmp_path / "code/scale").write_text("2")
    read = "import pathlib\nSCALE = int(pathlib.Path(__file__).with_name('scale').read_text())"
    job = Job(tmp_path, source(f"{STACK}.log() * SCALE", more=read))
    assert job.names.tensors_only == name_search.FAILED


def test_what_evaluate_does_before_the_model_comes_along(tmp_path) -> None:
    more = "def evaluate(m, d): return {'logits': m((d[0] / 100).to(next(m.parameters()).device)), 'targets': d[1]}"
    job = Job(tmp_path, source(STACK, more=more))
    assert job.ask(b'{"age": 50, "bmi": 20}')[0][0][0].tolist() == pytest.approx([0.2, 0.5])


def test_a_model_gets_several_inputs(tmp_path) -> None:
    job = Job(
        tmp_path,
        f"""
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.wards, self.numbers = nn.Embedding(4, 3), nn.Linear(2, 3)
    def forward(self, ward, numbers):
        return self.wards(ward) + self.numbers(numbers)
def evaluate(model, t):
    return {{"logits": model(t["ward"], numbers={STACK}), "targets": t["ill"]}}
""",
    )
    assert not job.names.code
    assert set(job.answers()[0]["probabilities"]) == set(CLASSES["ill"])


def evaluate(returned):
    return f"def evaluate(m, d):\n    y = m(d[0])\n    return {returned}"


@pytest.mark.parametrize(
    ("target", "outputs", "more", "classes", "is_logits"),
    [
        ("2 - t['ill']", 3, "", ("perhaps", "yes", "no"), True),
        ("t['grade'].long() - 1", 3, "", ("1", "2", "3"), True),
        ("t['ill']", 3, evaluate("{'probabilities': y.softmax(1), 'targets': d[1]}"), CLASSES["ill"], True),
        ("t['ill']", 3, evaluate("{'probabilities': y, 'targets': d[1]}"), CLASSES["ill"], False),
        ("t['ill']", 3, evaluate("{'right': (y.argmax(1) == d[1]).float().mean()}"), None, None),
        ("t['ill'].float()", 1, evaluate("{'logits': y, 'targets': d[1]}"), ("no", "yes"), True),
        ("(t['ill'] > 0).long()", 2, "", None, None),
        ("t['ill'].float()", 1, evaluate("{'mean': y.mean()}"), None, None),
        ("t['cost']", 3, evaluate("{'pinball': (y - d[1][:, None]).abs().mean()}"), None, None),
        ("t['cost'].log()", 1, "", None, None),
    ],
)
def test_classes_are_named_as_the_targets_number_them(tmp_path, target, outputs, more, classes, is_logits) -> None:
    job = Job(tmp_path, source(STACK, 2, target, outputs, more))
    assert job.columns == ["age", "bmi"], job.note
    if classes is None:
        assert job.names.prediction is None
        assert np.shape(job.answers()) == (len(job.rows), outputs)
    else:
        assert (job.names.prediction.classes, job.names.prediction.is_logits) == (classes, is_logits)


@pytest.mark.parametrize(
    ("target", "more"),
    [("(t['cost'] - 900) / 100", ""), ("t['cost']", evaluate("{'values': y * 100 + 900, 'targets': d[1]}"))],
)
def test_a_value_has_the_unit_of_its_column(tmp_path, target, more) -> None:
    job = Job(tmp_path, source(STACK, 2, target, 1, more))
    right = (job.model(*job.inputs.values()).flatten() * 100 + 900).tolist()
    assert [answer["cost"] for answer in job.answers()] == pytest.approx(right, abs=0.02)


def test_null_is_taken_only_where_something_replaces_it(tmp_path) -> None:
    job = Job(tmp_path, source("torch.stack([t['sugar'].nan_to_num(90), t['age']], 1)"))
    assert job.ask(b'{"sugar": null, "age": 3}')[0][0].tolist() == [[90, 3]]
    with pytest.raises(UsageError, match="'age': expected a number, given null"):
        job.ask(b'{"sugar": 1, "age": null}')


def test_long_numbers_keep_their_digits(tmp_path) -> None:
    text = source("torch.stack([t['age'] % 10, t['age'] % 7], 1).float()")
    job = Job(tmp_path, text, types=(("age", "int64"),))
    assert job.ask(b'{"age": %d}' % (2**60 + 1))[0][0].tolist() == [[(2**60 + 1) % 10, (2**60 + 1) % 7]]


def png(size, seed=0, mode="RGB") -> bytes:
    pixels = np.random.default_rng(seed).integers(0, 256, (*size, 3), np.uint8)
    Image.fromarray(pixels).convert(mode).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


@pytest.fixture
def pictures(tmp_path) -> Path:
    for at in range(6):
        (folder := tmp_path / "pictures" / CLASSES["label"][at // 3]).mkdir(parents=True, exist_ok=True)
        (folder / f"{at}.png").write_bytes(png((4, 4), at))
    return tmp_path / "pictures"


@pytest.mark.parametrize("has_data", [True, False])
@pytest.mark.parametrize(
    "loaded",
    [
        "t['image'].float() / 255, t['label']",
        "t.dataset(lambda one: one.rotate(90 * t.is_training * torch.rand(()).item()).resize((4, 4)))",
    ],
)
def test_a_picture_reaches_the_model_as_a_held_out_one(tmp_path, pictures, loaded, has_data) -> None:
    text = f"def model(): return nn.Sequential(nn.Flatten(), nn.Linear(48, 2))\ndef load(t): return {loaded}"
    job = Job(tmp_path, text, pictures, has_data=has_data)
    assert job.columns == ["image"], job.note
    (inputs,), answer = job.ask(png((4, 4)), "")
    right = torch.from_numpy(np.array(Image.open(io.BytesIO(png((4, 4)))))).permute(2, 0, 1) / 255
    torch.testing.assert_close(inputs[0], right)
    assert answer["class"] in CLASSES["label"]
    assert job.ask(png((4, 4), mode="L"), "")[0][0].shape == (1, 3, 4, 4)
    with pytest.raises(UsageError, match="the image cannot be read"):
        job.ask(png((4, 4))[:50], "")
    if "resize" not in loaded:
        with pytest.raises(UsageError, match="does not have the size"):
            job.ask(png((5, 4)), "")


def test_the_version_with_the_code_refuses_other_requests(tmp_path) -> None:
    job = Job(tmp_path, source(STACK))
    code = LoadModel(BundleModule(job.bundle, job.folder), "m", "1-load", None, NoDeadline())
    with pytest.raises(UsageError, match="ask the model itself"):
        next(code.answers({"task": {"age": 3}}))
