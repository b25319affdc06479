"""A published text classifier has the order of classes and the length of texts that its code has."""

import mmap
from functools import partial

import pytest

from agent.logic.bundles.answer_checks import HELD_OUT, NAMES, OUTPUTS, TENSORS
from agent.logic.bundles.code_bundle import Classes, CodeBundle, SourceFile
from agent.logic.training.trainer_messages import LocalData
from agent.workers.data.data_use import read_for_job
from agent.workers.training.answers.answer_numbers import unpacked
from agent.workers.training.answers.served_rows import served_rows
from agent.workers.training.answers.verdict import Judge, names_to_check
from agent.workers.training.exporter import Exporter
from agent.workers.training.hugging_face.fine_tuned import FineTuned
from agent.workers.training.job_code import JobCode
from agent.workers.training.naming.row_tables import kept_rows, real_sample
from tests.effort import PROVES
from tests.unit.workers.published_bench import write_csv
from tests.unit.workers.tiny_bases import tiny_base

pytestmark = pytest.mark.slow

CODE = """
import pathlib, torch
from transformers import AutoModelForSequenceClassification, AutoTokenizer
BASE = pathlib.Path(__file__).with_name("base")
tokenizer = AutoTokenizer.from_pretrained(BASE)
def model():
    made = AutoModelForSequenceClassification.from_pretrained(BASE, dtype=torch.float32, {named})
    for one in made.parameters():
        one.data += torch.randn_like(one) * 0.3
    return made
def load(table):
    texts = [{text} for text in table["text"]]
    return dict(tokenizer(texts, truncation=True, max_length=8, padding=True, return_tensors="pt")), 1 - table["label"]
def evaluate(model, data):
    return {{"logits": model(**data[0]).logits, "targets": data[1]}}
"""


@pytest.mark.parametrize(
    ("named", "text", "fallback"),
    [("", "text", ""), ("id2label={0: 'worse', 1: 'fine'}", "text", OUTPUTS), ("", "'review: ' + text", TENSORS)][
        : None if PROVES else 2
    ],
)
def test_a_classifier_keeps_its_labels_only_if_requests_get_what_was_evaluated(tmp_path, named, text, fallback) -> None:
    tiny_base(tmp_path / "base", "bert")
    words = ["the", "cat", "sat", "on", "a", "mat", "and", "slept"] * 3
    rows = [
        {"text": " ".join(words[at % 7 :][: 2 + at % 13]), "label": ["worse", "fine"][at % 3 > 0], "n": 1}
        for at in range(40)
    ]
    source = SourceFile("job.py", CODE.format(named=named, text=text).encode())
    bundle = CodeBundle("job.py", (source,), classes=(Classes("label", ("worse", "fine")),))
    trained, held_out = read_for_job(
        LocalData(str(write_csv(tmp_path / "rows.csv", rows)), holdout=0.5), bundle, is_recipe=False
    )
    code = JobCode(bundle, tmp_path)
    model, published = code.model(None), code.model(None)
    published.load_state_dict(model.state_dict())
    sample = partial(real_sample, kept_rows(trained), bundle, is_folder=False)
    exporter = Exporter(published, code, bundle, tmp_path, b"", (), lambda _: sample(), {})
    fine_tuned = FineTuned(published, bundle, tmp_path, code.variables)
    assert exporter.write_fine_tuned(fine_tuned, "pipeline", tmp_path / "file", "").answers == NAMES

    with (tmp_path / "file").open("rb") as file:
        content = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
    served = unpacked(served_rows(content, held_out, bundle, tmp_path, is_pipeline=True))
    names = names_to_check(content, is_pipeline=True)
    reply = Judge(model, code, names, *served, 8).without_predict(code.function("load")(held_out))
    assert (reply.agrees, reply.fallback, reply.rows) == (not fallback, fallback, HELD_OUT)
    assert (fine_tuned.classes, fine_tuned.tokens_max) == (("fine", "worse"), 8)
