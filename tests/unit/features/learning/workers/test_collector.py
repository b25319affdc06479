"""From tapped requests to the files that jobs read."""

import json
import shutil
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest

from agent.config.layers import problems_of_document
from agent.config.read import parse
from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.logic.sampling import DAY_S
from agent.features.learning.workers.collector import Collector
from agent.features.learning.workers.feedback import RecentRequests, take_feedback
from agent.features.learning.workers.images import RequestImage
from agent.features.learning.workers.observations import Observation, read_observations
from agent.features.learning.workers.teacher import Teacher
from agent.foundation.errors import Busy, ConfigError, UsageError
from agent.logic.serving.datatypes import DATATYPES
from agent.logic.serving.model_answers import Detection, Result
from agent.logic.serving.model_signature import Signature, TensorSpec
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction
from agent.wire.internal.collected_data import CollectionTerms

X, Y = (TensorSpec(name, DATATYPES["FP32"], (-1, 2)) for name in "xy")
TENSORS = Signature("m", "1", (X,), (Y,), notes=(("labels", '["no", "yes"]'),))


@pytest.fixture
def collector(tmp_path):
    made = Collector(CollectionTerms("d", "m", samples_per_day=1_000_000), tmp_path)
    yield made
    made.store.close()


def rows(*numbers, name="r"):
    shape = {"datatype": "FP32", "shape": [len(numbers), 2]}
    body = json.dumps({"inputs": [{"name": "x", **shape, "data": [[number, 0] for number in numbers]}]})
    answer = json.dumps({"outputs": [{"name": "y", **shape, "data": [0.25, 0.75] * len(numbers)}]})
    return read_observations(TappedRequest(name, "app", "m", "1", body.encode(), answer.encode()), TENSORS, wall_s())


def picture(seed):
    pixels = np.random.default_rng(seed).integers(0, 256, (300, 300, 3), np.uint8)
    request = TappedRequest(f"p{seed}", "app", "m", "1", pixels.tobytes(), b"")
    return [Observation(request, 0, RequestImage(pixels), Result(None, "no", 0.9), at=wall_s())]


async def label(collector, seen, *labels):
    recent = RecentRequests()
    await collector.observe(seen, TENSORS)
    recent.add(seen)
    return await take_feedback(collector, recent, "app", {"id": seen[0].request.id, "labels": [*labels]})


def written(collector, days=0):
    collector.tidy(wall_s() + days * DAY_S)
    if (path := collector.store.folder / "labelled").is_file():
        return [json.loads(line) for line in path.read_text().splitlines()]
    return sorted(entry.parent.name for entry in path.glob("*/*"))


async def test_feedback_keeps_rows_that_were_not_chosen_and_can_be_corrected(collector):
    collector.terms = replace(collector.terms, samples_per_day=0)
    assert await label(collector, rows(1, 2, 3), "no", None, "yes") == collector.store.count == 2
    await label(collector, rows(1, 2, 3), None, None, "no")
    assert written(collector) == [{"x_0": number, "x_1": 0, "label": "no"} for number in (1, 3)]
    assert {sample.answer for sample in collector.store.samples()} == {"yes"}
    with pytest.raises(UsageError, match="had 3 rows"):
        await label(collector, rows(1, 2, 3), "no")
    with pytest.raises(UsageError, match="different requests"):
        await label(collector, rows(4), "no")


async def test_rows_of_a_trained_model_keep_their_names_and_its_target_column(collector):
    columns = (Column("day", "date"), Column("shop", "class", classes=("a", "b")), Column("n", "number", "", (), True))
    names = ModelNames(columns, Prediction(0, ("low", "high"), target="risk"), code="c")
    signature = replace(TENSORS, notes=((NOTE, names.written()),))
    body, answer = b'{"Day": "2026-03-01T10:20:30Z", "shop": "B", "n": null}', b'{"class": "low"}'
    request = TappedRequest("r", "app", "m", "1", body, answer, "application/json")
    await collector.observe(read_observations(request, signature, wall_s()), signature)
    await take_feedback(collector, RecentRequests(), "app", {"id": "r", "label": "high"})
    assert written(collector) == [{"day": "2026-03-01T10:20:30", "shop": "b", "n": None, "risk": "high"}]


async def test_jobs_get_one_column_however_versions_spell_it_and_each_row_has_its_origin(collector, tmp_path):
    for name in ("Amount", "amount"):
        await label(collector, [replace(rows(1, name=name)[0], input={name: 1})], "no")
    assert written(collector) == [{"amount": 1, "label": "no"}] * 2
    assert (tmp_path / "labelled.origins").read_text() == '"request Amount"\n"request amount"\n'


async def test_a_full_data_set_keeps_its_best_labels_and_room_for_late_feedback(collector):
    collector.terms = replace(collector.terms, samples_max=8)
    await label(collector, rows(*range(6)), *["no"] * 6)
    await collector.observe(rows(6, 7, name="taught"), TENSORS)
    for sample in collector.store.samples():
        collector.store.set_label(sample.id, "yes", "model", wall_s())
    for number in range(8, 30):
        await collector.observe(rows(number, name=str(number)), TENSORS)
    assert sorted(sample.cells["x_0"] for sample in collector.store.samples()) == [0, 1, 2, 3, 4, 5, 28, 29]
    assert [row["label"] for row in written(collector)] == ["no"] * 6


async def test_pictures_stay_within_their_space_but_do_not_vanish_under_a_trainer(collector, tmp_path):
    collector.terms = replace(collector.terms, disk_mib=1)
    await label(collector, picture(0), "no")
    assert written(collector) == ["no"]
    collector.is_in_training = True
    for seed in range(1, 6):
        await label(collector, picture(seed), "yes")
    assert "no" in written(collector)
    collector.is_in_training = False
    assert written(collector) == ["yes"] * 3
    assert sum({path.stat().st_ino: path.stat().st_size for path in tmp_path.rglob("*")}.values()) < 1 << 20
    with pytest.raises(UsageError, match="another kind"):
        await collector.observe(rows(1), TENSORS)


@pytest.mark.parametrize(("days", "kept", "labelled"), [(29, 2, 1), (31, 1, 1), (366, 0, 0)])
async def test_samples_expire(collector, days, kept, labelled):
    await label(collector, rows(1, 2), "no", None)
    assert (len(written(collector, days)), collector.store.count) == (labelled, kept)


async def test_nothing_is_kept_on_a_nearly_full_disk(collector, tmp_path):
    collector.reserve_bytes = shutil.disk_usage(tmp_path).total
    with pytest.raises(Busy):
        await label(collector, rows(1), "no")
    assert collector.store.count == 0


async def test_a_disputed_sample_is_labelled_first_and_reaches_jobs_when_the_reserve_is_released(collector, tmp_path):
    await collector.observe(rows(1, name="before"), TENSORS)
    held = await collector.keep(rows(2)[0], "m:2")
    await label(collector, rows(3, 4, name="after"), "no", None)
    assert collector.store.queue(None, 1)[0].id == collector.store.untaught("big").id == held
    assert await collector.keep(rows(2, name="again")[0], "m:2") is None
    collector.store.reserved_share = 0.999
    await label(collector, rows(2), "yes")
    assert (collector.store.sample(held).label, len(written(collector))) == ("yes", 1)
    with (tmp_path / "labelled").open() as opened_by_trainer:
        collector.store.release("reserve")
        assert len(written(collector)) == len(opened_by_trainer.readlines()) == 2


async def test_no_byte_of_a_forgotten_row_stays_in_a_large_data_set(collector, tmp_path):
    numbers = range(7_000_000, 7_000_600)
    await label(collector, seen := rows(*numbers), *["no"] * len(numbers))
    written(collector)
    collector.is_in_training = True
    assert not collector.forget([])
    assert collector.forget(sample for sample in collector.store.samples() if sample.row % 3)
    assert await collector.keep(seen[1], "m:2") is None
    content = b"".join(path.read_bytes() for path in tmp_path.iterdir() if path.is_file())
    assert [number for number in numbers if b"%d.0" % number in content] == [*numbers[::3]]


async def test_a_teacher_with_other_class_names_does_not_call_scenes_empty(collector):
    async def ask(*_, **__):
        return Result((Detection(next(names), 0.9, (1, 1, 9, 9)),))

    names = iter(["car", "yes", "car"])
    collector.terms = replace(collector.terms, teacher="big")
    teacher, problems = Teacher(collector, SimpleNamespace(ask=ask)), []
    for seed in range(3):
        await collector.observe([replace(picture(seed)[0], result=Result(()))], TENSORS)
        await teacher.label_next()
        problems.append(bool(collector.problems))
    assert [sample.label for sample in collector.store.samples()] == [None, [{"label": "yes", "box": [1, 1, 9, 9]}], []]
    assert problems == [True, False, False]


@pytest.mark.parametrize("keys", ['collect="m"\nquery="a"', 'collect="m"\nteacher="m"', 'path="/a"\nteacher="m"'])
def test_settings_that_do_not_fit_together_are_refused(keys):
    with pytest.raises(ConfigError, match="collect"):
        parse(f"[datasets.d]\n{keys}")


def test_a_silence_must_be_one_of_the_classes():
    keys = '[datasets.d]\ncollect = "m"\nfeedback_days = 30\nclasses = ["ok", "fraud"]\n'
    assert parse(keys + 'silence = "OK"').datasets["d"].silence == "OK"
    with pytest.raises(ConfigError, match="'okay', which is none of its classes"):
        parse(keys + 'silence = "okay"')


def test_the_fleet_cannot_consent_for_a_site():
    (problem,) = problems_of_document({"datasets": {"d": {"collect": "m"}}})
    assert problem.path == ("datasets", "d", "collect")


async def test_a_teacher_is_asked_again_when_the_settings_are_corrected(collector):
    async def ask(*_, **__):
        return Result(None, "maybe", 0.9)

    collector.terms = replace(collector.terms, teacher="big")
    teacher = Teacher(collector, SimpleNamespace(ask=ask))
    await collector.observe(rows(1), TENSORS)
    assert [await teacher.label_next(), await teacher.label_next()] == [True, False]
    collector.terms = replace(collector.terms, classes=("no", "yes", "maybe"))
    await teacher.label_next()
    assert [sample.label for sample in collector.store.samples()] == ["maybe"]


async def test_a_table_for_jobs_that_was_cut_is_written_again(collector):
    await label(collector, rows(1, 2), "no", "yes")
    whole = written(collector)
    path = collector.store.folder / "labelled"
    path.write_text(path.read_text().splitlines(keepends=True)[0])
    assert written(collector) == whole
