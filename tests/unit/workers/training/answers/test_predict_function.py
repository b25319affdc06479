"""What ``predict`` returns is evaluated and served; the references are scikit-learn and plain PyTorch."""

import io
import random

import numpy as np
import pytest
import torch
from PIL import Image
from sklearn import metrics

from agent.foundation.errors import UsageError
from agent.logic.bundles.answer_checks import HELD_OUT, PREDICT
from agent.logic.training.built_in_metrics import all_metrics
from agent.logic.training.trainer_messages import AttemptFailed
from agent.workers.data.data_use import read_for_job
from tests.unit.workers.published_bench import Published, write_csv

pytestmark = pytest.mark.slow

CLASSES = {"ill": ["no", "yes"], "ward": ["east", "west", "roof"]}
TABLE = """
def model():
    return nn.Linear(2, 3)
def features(t):
    return torch.stack([t['age'] / 50 - 1, t['sugar'].nan_to_num(90) / 90], 1)
def load(t):
    return features(t), t['ward']
def predict(model, inputs):
    y = model(features(inputs))
    return {}
"""


@pytest.fixture
def data(tmp_path):
    draw = random.Random(1)
    rows = [
        {
            "age": draw.randint(20, 80),
            "sugar": None if at % 5 == 0 else draw.randint(60, 200),
            "note": draw.choice(["no pain", "some pain", "fine"]),
            "ward": draw.choice(CLASSES["ward"]),
            "ill": draw.choice(CLASSES["ill"]),
            "cost": None if at % 7 == 0 else draw.randint(1, 9),
        }
        for at in range(100)
    ]
    return write_csv(tmp_path / "rows.csv", rows)


def held_out(job):
    """Return the held-out table, and its rows as requests."""
    table = read_for_job(job.data, job.bundle, is_recipe=False)[1]
    columns = {column.name: table[column.name] for column in job.names.columns}
    cells = {name: some if isinstance(some, list) else some.tolist() for name, some in columns.items()}
    rows = [dict(zip(cells, row, strict=True)) for row in zip(*cells.values(), strict=True)]
    return table, [{name: None if cell != cell else cell for name, cell in row.items()} for row in rows]  # noqa: PLR0124


def published(tmp_path, source, data, classes=CLASSES):
    job = Published(tmp_path, source, data, classes)
    assert (job.publish(), job.written.answers) == (("", "", HELD_OUT), PREDICT)
    return job


def test_tensor_operations_are_in_the_file_and_the_metrics_are_those_of_its_answers(tmp_path, data) -> None:
    answer = """{'cost': y[:, :1].exp() + inputs['age'][:, None] / 10, 'ill': y[:, 1].sigmoid() > 0.4, 'ward': y.softmax(1),
        'labels': {'cough': y[:, 0] > 0, 'fever': y[:, 2].sigmoid()}}"""  # noqa: E501 - embedded source keeps its own lines
    job = published(tmp_path, TABLE.format(answer), data)
    assert not job.names.code
    assert [(column.name, column.may_be_missing) for column in job.names.columns] == [("age", False), ("sugar", True)]
    (table, rows), (code, model) = held_out(job), job.in_pytorch()
    answers, y = job.ask(rows), model(code["features"](table))
    known = ~table["cost"].isnan()
    costs = torch.tensor([served["cost"] for served in answers])
    assert job.metrics["mae"] == pytest.approx(metrics.mean_absolute_error(table["cost"][known], costs[known]), 1e-5)
    assert [served["ill"] for served in answers] == ["yes" if score > 0.4 else "no" for score in y[:, 1].sigmoid()]
    assert [served["ward"]["class"] for served in answers] == [CLASSES["ward"][index] for index in y.argmax(1)]
    assert answers[0]["labels"] == {"cough": bool(y[0, 0] > 0), "fever": pytest.approx(float(y[0, 2].sigmoid()), 1e-5)}
    assert job.ask(rows[0] | {"cost": 3}) == answers[0]
    with pytest.raises(UsageError, match="'age': expected a number, given null"):
        job.ask({"age": None, "sugar": 1})


def test_python_runs_beside_the_file_and_may_call_it_several_times(tmp_path, data) -> None:
    answer = """{'ill': ['yes' if 'pain' in note and float(model(row[None, :2])[0, 0]) > -9 else 'no'
        for note, row in zip(inputs['note'], y)], 'words': [note.split() for note in inputs['note']]}"""
    job = published(tmp_path, TABLE.format(answer), data)
    assert job.names.code
    table, rows = held_out(job)
    answers = job.ask(rows)
    assert answers == [{"ill": "yes" if "pain" in note else "no", "words": note.split()} for note in table["note"]]
    found = [CLASSES["ill"].index(served["ill"]) for served in answers]
    assert dict(all_metrics(job.evaluated))["f1"] == pytest.approx(metrics.f1_score(table["ill"], found))


PICTURES = """
from dataclasses import dataclass
@dataclass
class Found:
    box: torch.Tensor
    mask: torch.Tensor
class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.box, self.mask = nn.Linear(48, 4), nn.Conv2d(3, 1, 1)
    def forward(self, pixels):
        return Found(self.box(pixels.flatten(1)).sigmoid(), self.mask(pixels))
model = Model
def small(images):
    return torch.cat([F.interpolate(one[None] / 255, (4, 4)) for one in images])
def train(model, data):
    pass
def predict(model, inputs):
    found, sizes = model(small(inputs['image'])), [one.shape[1:] for one in inputs['image']]
    return {
        'boxes': [box[None] * torch.tensor([width, height] * 2) for box, (height, width) in zip(found.box, sizes)],
        'label': [torch.tensor([1]) for _ in sizes],
        'mask': [F.interpolate(one[None], tuple(size))[0, 0] > one.median() for one, size in zip(found.mask, sizes)],
    }
def evaluate(model, data, answers):
    return {'widest': max(one.shape[1] for one in answers['mask'])}
"""


def png(height, width, seed=0) -> bytes:
    pixels = np.random.default_rng(seed).integers(0, 256, (height, width, 3), np.uint8)
    Image.fromarray(pixels).save(file := io.BytesIO(), "PNG")
    return file.getvalue()


def test_boxes_and_masks_have_the_pixels_of_the_picture(tmp_path) -> None:
    for at in range(12):
        (folder := tmp_path / "pictures" / ["cat", "dog"][at % 2]).mkdir(parents=True, exist_ok=True)
        (folder / f"{at}.png").write_bytes(png(20 + at, 30, at))
    source = PICTURES.replace("'label'", "'labels'")
    job = published(tmp_path, source, tmp_path / "pictures", {"label": ["cat", "dog"], "labels": ["car", "bus"]})
    assert job.metrics == {"widest": 30}
    answer, (code, model) = job.ask(png(50, 70), ""), job.in_pytorch()
    pixels = torch.from_numpy(np.array(Image.open(io.BytesIO(png(50, 70))))).permute(2, 0, 1)
    wanted = code["predict"](model, {"image": [pixels]})
    torch.testing.assert_close(torch.tensor(answer["boxes"]), wanted["boxes"][0])
    assert (answer["labels"], answer["mask"]) == (["bus"], wanted["mask"][0].tolist())


@pytest.mark.parametrize(
    ("answer", "told"),
    [
        ("y", "predict returns a value of type Tensor"),
        ("{'ward': y}", r"not from 0 to 1.*apply softmax"),
        ("{'ill': y.softmax(1)}", r"shape \[\d+, 3\], and that column has 2 classes"),
        ("{'ill': y.argmax(1) + 2}", "a number that none of its 2 classes has"),
        ("{'cost': y}", "does not fit that column"),
        ("{'cost': y.mean()}", "without a value for each of its"),
        ("{'cost': inputs['cost']}", "does not get the columns that it predicts"),
        ("{'cost': y[:, 0] * model.bias[0]}", "predict can only call the model"),
        ("{'cost': model(features(inputs), True)[:, 0]}", "only tensors"),
    ],
)
def test_a_wrong_predict_fails_before_any_training(tmp_path, data, answer, told) -> None:
    with pytest.raises(AttemptFailed, match=told):
        Published(tmp_path, TABLE.format(answer), data, CLASSES)
    assert not (tmp_path / "work/1").exists()
