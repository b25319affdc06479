"""Rows keep their person and their origin, and forgetting finds them or says that it cannot."""

import json
from dataclasses import replace

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.drivers.datasets.labelled_residency import is_outdated
from agent.drivers.system.clock import wall_s
from agent.features.learning.logic.learning_messages import TappedRequest
from agent.features.learning.workers.forgetting import Forgetting
from agent.features.learning.workers.local_models import LocalModels
from agent.features.learning.workers.observations import read_observations
from agent.features.learning.workers.teacher import Teacher
from agent.foundation.errors import Refused
from agent.logic.serving.named.model_names import NOTE, Column, ModelNames, Prediction
from agent.wire.internal.calls import Caller
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group
from agent.workers.data.local_data import read_local_data
from tests.unit.features.learning.workers.test_collector import TENSORS, label, picture, written
from tests.unit.features.learning.workers.test_pending_feedback import Site

NAMES = ModelNames((Column("age", "number"),), code="c", prediction=Prediction(0, classes=("no", "yes")))
TRAINED = replace(TENSORS, notes=((NOTE, NAMES.written()),))
"""A version that does not take the column ``patient``."""


async def visit(site, name, *rows, residency=(), is_labelled=True):
    body, answer = json.dumps(rows).encode(), json.dumps([{"class": "no"}] * len(rows)).encode()
    terms = {"origins": (Origin("request", "", residency),), "person_fields": ("patient",)}
    seen = read_observations(
        TappedRequest(name, "app", "m", "2", body, answer, "application/json", **terms), TRAINED, wall_s()
    )
    await site.collector.observe(seen, TRAINED)
    site.recent.add(seen)
    if is_labelled:
        await site.report(name, *["yes"] * len(rows))


def forget(site, **conditions):
    return Forgetting(site.collector, site.recent, conditions).run([site.collector], is_trial=False)


@pytest.mark.parametrize("conditions", [{"person": "7"}, {"person": "7.0"}, {"where": ["Patient", ["07"]]}])
async def test_all_spellings_of_a_key_are_one_person(conditions, tmp_path):
    site = Site(tmp_path, person="patient")
    await visit(site, "a", *({"patient": key, "age": 1} for key in (7, "7", 7.0, " 007", 70, "7a")))
    assert (await forget(site, **conditions))["forgotten"] == 4
    assert [row["patient"] for row in written(site.collector)] == ["70", "7a"]


async def test_jobs_group_by_the_key_but_cannot_learn_from_it(tmp_path):
    site = Site(tmp_path, person="Patient")
    await visit(site, "a", *({"patient": number % 20, "age": number % 20} for number in range(60)))
    written(site.collector)
    data = DatasetSection(tmp_path / "labelled", collect="m", person="Patient", holdout=0.3).local_data()
    trained, held = read_local_data(data, {}, group_column="patient")
    assert [*trained] == ["age", "label"]
    assert {*trained["age"].tolist()}.isdisjoint(held["age"].tolist())


async def test_rows_without_a_key_are_reported_and_kept_from_jobs(tmp_path):
    site = Site(tmp_path, person="patient")
    await visit(site, "a", {"age": 1}, {"patient": "P8", "age": 2}, {"patient": None, "age": 3})
    assert [row["age"] for row in written(site.collector)] == [2]
    assert "do not name one person" in site.collector.problems["person"]
    assert (await forget(site, person="P7")).items() >= {"forgotten": 0, "unsearchable": 2}.items()
    assert (await forget(site, person="P7", unsearchable=True)).items() >= {"left": 1, "unsearchable": 0}.items()


async def test_the_other_rows_of_a_batch_wait_on_without_the_forgotten_one(tmp_path):
    site = Site(tmp_path, person="patient")
    await visit(site, "a", {"patient": "Secret", "age": 1}, {"patient": "P8", "age": 2}, is_labelled=False)
    assert (await forget(site, person="secret"))["in_memory"] == 1
    assert "Secret" not in repr([*site.recent.rows("m")])
    assert await site.report("a", "no", "no") == 1
    assert not site.has(b"Secret")


async def test_a_picture_is_forgotten_with_the_key_from_its_header(tmp_path):
    site = Site(tmp_path, person="patient")
    for number, key in enumerate(("Secret", "P8")):
        await label(site.collector, [replace(picture(number)[0], persons=(("", key),))], "no")
    assert written(site.collector) == ["no", "no"]
    await forget(site, person="Secret")
    assert [*json.loads((tmp_path / "labelled/.persons.json").read_text()).values()] == ["P8"]
    assert not site.has(b"Secret")


async def test_a_nested_call_of_an_earlier_release_is_found_by_the_id_of_the_application(tmp_path):
    site = Site(tmp_path, feedback_days=1)
    for name in ("visit-7.1.2", "visit-71.1"):
        await site.ask(name, 1)
    assert (await forget(site, request="visit-7"))["waiting"] == 1


async def test_jobs_get_a_sample_only_while_the_data_set_is_as_restricted(tmp_path):
    site = Site(tmp_path)
    for age, residency in enumerate([(), ("EU",), ("DE",)]):
        await visit(site, f"r{age}", {"age": age}, residency=residency)
    site.collector.is_in_training = True
    for residency, ages in ((("DE",), [0, 1, 2]), (("DE", "FR"), [0, 1]), ((), [0])):
        site.collector.configure(replace(site.collector.terms, residency=residency), (), (Group("EU", ("DE", "FR")),))
        assert [row["age"] for row in written(site.collector)] == ages
        assert ("residency" in site.collector.problems) == (ages != [0, 1, 2])


async def test_a_teacher_may_not_pass_a_restricted_sample_to_a_public_upstream(tmp_path):
    callers = []

    class Models(LocalModels):
        async def _pinned(self, *_):
            return Caller("learning"), TRAINED

    async def ask(_, caller, *__):
        callers.append(caller)
        raise Refused("no model runs here")

    site, models = Site(tmp_path, teacher="big", samples_per_day=1_000_000), Models(tmp_path)
    models.outside, models._client.ask = ("cloud",), ask
    await visit(site, "a", {"age": 1}, residency=("DE",), is_labelled=False)
    await Teacher(site.collector, models).label_next()
    with pytest.raises(Refused, match="public"):
        callers[0].require_allowed("cloud")


@pytest.mark.parametrize("is_restarted", [False, True])
async def test_the_copy_for_jobs_is_outdated_until_it_is_written_for_a_wider_residency(tmp_path, is_restarted):
    site, wider = Site(tmp_path, residency=("DE",)), ("DE", "US")
    await visit(site, "free", {"age": 1})
    await visit(site, "bound", {"age": 2}, residency=("DE",))
    assert len(written(site.collector)) == 2
    assert is_outdated(tmp_path / "labelled", wider)
    if is_restarted:
        site = Site(tmp_path, residency=wider)
    site.collector.is_in_training = True
    site.collector.configure(replace(site.collector.terms, residency=wider), (), ())
    assert [row["age"] for row in written(site.collector)] == [1]
    assert not is_outdated(tmp_path / "labelled", wider)


async def test_a_nested_call_is_forgotten_with_any_of_a_hundred_persons(tmp_path):
    site, persons = Site(tmp_path, person="patient"), tuple(("patient", f"P{number}") for number in range(100))
    exchange = b'{"age": 1}', b'{"class": "no"}', "application/json"
    request = TappedRequest("a", "app", "m", "2", *exchange, persons=persons, person_fields=("patient",))
    await site.collector.observe(seen := read_observations(request, TRAINED, wall_s()), TRAINED)
    site.recent.add(seen)
    await site.report("a", "yes")
    assert written(site.collector) == []
    assert (await forget(site, person="P99"))["forgotten"] == 1


async def test_samples_from_before_the_setting_are_found_by_their_column(tmp_path):
    earlier = Site(tmp_path)
    await earlier.ask("a", 7, 8)
    await earlier.report("a", "yes", "no")
    site = Site(tmp_path, person="x_0")
    assert (await forget(site, person="7")).items() >= {"forgotten": 1, "left": 1, "unsearchable": 0}.items()


async def test_a_key_of_256_characters_is_found(tmp_path):
    site = Site(tmp_path, person="patient")
    await visit(site, "a", {"patient": "k" * 256, "age": 1}, {"patient": "k" * 257, "age": 2})
    assert (await forget(site, person="K" * 256)).items() >= {"forgotten": 1, "unsearchable": 1}.items()


async def test_samples_that_only_measure_the_model_reach_no_job_and_cause_no_note(tmp_path):
    site = Site(tmp_path)
    for age, residency in enumerate([(), ("DE",)]):
        await visit(site, f"r{age}", {"age": age}, residency=residency)
    site.collector.is_in_training = True
    for trains in (False, True, False):
        site.collector.configure(replace(site.collector.terms, train_on_samples=trains), (), ())
        assert (bool(written(site.collector)), bool(site.collector.problems)) == (trains, trains)
        assert len([*site.collector.weigh_labelled()]) == 2
