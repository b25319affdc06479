"""``agent.logic.federation.job_spec``: what an operator may ask for."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.foundation.ids import Digest, JobId, SiteId
from agent.logic.federation.job_spec import JobSpec, parse_job_spec
from agent.wire.catalog_documents import Job, Region
from agent.wire.documents.kinds import BODIES

LEAST = {"name": "digits", "recipe": "mnist-2nn", "dataset": "mnist"}
FULL: dict[str, Any] = {
    **LEAST,
    "rounds": 3,
    "epochs": 2,
    "batch": 10,
    "learning_rate": 0.1,
    "sites_min": 2,
    "publish": "digits",
    "residency": ["DE", "FR"],
    "deploy_sites": ["berlin"],
    "seed": 7,
    "round_timeout_s": 60,
}


def test_three_keys_are_enough() -> None:
    spec = parse_job_spec(LEAST)
    assert (spec.name, spec.recipe, spec.dataset) == ("digits", "mnist-2nn", "mnist")
    assert spec.residency == ()


def test_every_key_reaches_the_job() -> None:
    spec = parse_job_spec(FULL)
    job = spec.job(identifier=JobId("digits-00000001"), committee=(SiteId(bytes(32)),))
    assert (job.rounds, job.epochs, job.batch, job.learning_rate) == (3, 2, 10, 0.1)
    assert (job.sites_min, job.publish, job.seed, job.round_timeout_s) == (2, "digits", 7, 60.0)
    assert (job.residency, job.deploy_sites) == (("DE", "FR"), ("berlin",))
    assert job.round_s_max == 4 * 60.0
    assert BODIES.unpack(BODIES.pack(job)) == job


def test_training_may_take_as_long_as_it_needs_unless_the_job_names_a_time() -> None:
    job = parse_job_spec(LEAST).job(identifier=JobId("d-00000001"), committee=())
    assert (job.round_timeout_s, job.round_s_max) == (120.0, 0.0)


def test_a_job_has_to_begin_within_a_week_unless_it_says_otherwise() -> None:
    spec = parse_job_spec(LEAST)
    job = spec.dated(spec.job(identifier=JobId("d-00000001"), committee=()), 1000.0)
    assert (job.begin_by_s, job.end_by_s) == (1000 + 7 * 86_400, 0)
    spec = parse_job_spec({**LEAST, "begin_within_days": 0.5, "end_within_days": 2})
    job = spec.dated(job, 1000.0)
    assert (job.begin_by_s, job.end_by_s) == (1000 + 43_200, 1000 + 2 * 86_400)


def test_all_problems_are_told_at_once() -> None:
    with pytest.raises(UsageError) as caught:
        parse_job_spec({"recipe": "x", "learning_rat": 0.1, "rounds": 0, "residency": "DE"})
    why = caught.value.why
    assert "did you mean 'learning_rate'?" in why
    assert "rounds is 0; it must be from 1 to 10000" in why
    assert "residency" in why
    assert "the file has no name; add it" in why
    assert "the file has no dataset; add it" in why
    assert "6 problems" in caught.value.what


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("name", "../etc"),
        ("recipe", "resnet"),
        ("rounds", None),
        ("name", "a" * 49),
        ("rounds", True),
        ("rounds", 2.5),
        ("learning_rate", float("nan")),
        ("learning_rate", True),
        ("seed", -1),
        ("seed", 2**63),
        ("publish", "a b"),
        ("deploy_sites", ["a b"]),
        ("deploy_sites", ["x"] * 10_001),
        ("residency", ["D E"]),
        ("round_timeout_s", 0.5),
    ],
)
def test_a_wrong_value_is_refused(key: str, value: object) -> None:
    with pytest.raises(UsageError, match="1 problem"):
        parse_job_spec({**LEAST, key: value})


VALUES = st.one_of(st.none(), st.booleans(), st.integers(), st.floats(), st.text(), st.lists(st.text(), max_size=3))


@given(st.dictionaries(st.one_of(st.sampled_from(sorted(FULL)), st.text(max_size=9)), VALUES))
def test_whatever_is_asked_becomes_a_valid_job_or_a_usage_error(raw: dict[str, Any]) -> None:
    try:
        spec: JobSpec = parse_job_spec({**LEAST, **raw})
    except UsageError:
        return
    job = spec.job(identifier=JobId("j-00000000"), committee=())
    assert isinstance(BODIES.unpack(BODIES.pack(job)), Job)


def test_an_outer_optimizer_reaches_the_job_and_idle_numbers_are_told() -> None:
    asked = {**LEAST, "outer": "adam", "outer_rate": 0.03, "staleness_max": 2}
    job = parse_job_spec(asked).job(identifier=JobId("d-00000001"), committee=())
    assert (job.outer, job.outer_rate, job.outer_momentum, job.staleness_max) == ("adam", 0.03, 0.9, 2)
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(UsageError) as caught:
        parse_job_spec({**LEAST, "outer_rate": 0.03})
    assert "outer_rate does nothing without outer" in caught.value.why
    with pytest.raises(UsageError, match="problem") as caught:
        parse_job_spec({**LEAST, "outer": "adamw"})
    assert "it must be 'none' or 'momentum' or 'nesterov' or 'adam' or 'yogi'" in caught.value.why


def test_regions_reach_the_job_and_what_needs_them_is_told() -> None:
    asked = {**LEAST, "regions": ["north", "*"], "region_sites_min": 2, "local_rounds_max": 3, "staleness_max": 4}
    spec = parse_job_spec(asked)
    assert spec.regions == ("north", "*")
    north = Region("north", (SiteId(bytes(32)),))
    job = spec.job(identifier=JobId("d-00000001"), committee=(), regions=(north,))
    assert (job.regions, job.region_sites_min, job.local_rounds_max) == ((north,), 2, 3)
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(UsageError) as caught:
        parse_job_spec({**LEAST, "local_rounds_max": 3, "regions": []})
    assert "local_rounds_max does nothing without regions" in caught.value.why
    assert "local_rounds_max needs staleness_max" in caught.value.why
    with pytest.raises(UsageError) as caught:
        parse_job_spec({**LEAST, "regions": ["../etc"]})
    assert "element 1 is '../etc'; it must be a region" in caught.value.why


def test_ranges_reach_the_job() -> None:
    job = parse_job_spec({**LEAST, "ranges": 4}).job(identifier=JobId("d-00000001"), committee=())
    assert job.ranges == 4
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(UsageError) as caught:
        parse_job_spec({**LEAST, "ranges": 0})
    assert "ranges is 0; it must be from 1 to 256" in caught.value.why


def test_adam_and_yogi_have_a_rate_of_their_own_unless_the_job_names_one() -> None:
    def rate(**more: object) -> float:
        raw = {"name": "a", "recipe": "mnist-2nn", "dataset": "b"} | more
        return parse_job_spec(raw).job(identifier=JobId("a-00000001"), committee=()).outer_rate

    assert [rate(outer=optimizer) for optimizer in ("momentum", "adam", "yogi")] == [1.0, 0.02, 0.02]
    assert rate(outer="adam", outer_rate=0.5) == 0.5
    assert rate() == 1.0


def test_a_job_with_code_has_the_digest_of_its_bundle():
    raw = {"name": "cancer", "code": "cancer.py", "dataset": "patients", "best": "-mae"}
    spec = parse_job_spec({**raw, "needs": ["numpy>=2"], "proximal": 0.01})
    assert spec.bundle("cancer.py", ()).needs == ("numpy>=2",)
    with pytest.raises(UsageError, match=r"code is 'cancer.py', not the digest"):
        spec.job(identifier=JobId("cancer-00000001"), committee=())
    job = spec.with_code(Digest(bytes(range(32)))).job(identifier=JobId("cancer-00000001"), committee=())
    assert (job.recipe, job.code, job.best, job.proximal) == ("code", bytes(range(32)), "-mae", 0.01)
    assert BODIES.unpack(BODIES.pack(job)) == job


def test_a_job_has_either_a_recipe_or_code():
    with pytest.raises(UsageError, match="neither code nor recipe"):
        parse_job_spec({"name": "a", "dataset": "b"})
    with pytest.raises(UsageError, match="remove one of them"):
        parse_job_spec({**LEAST, "code": "a.py"})


def test_sites_per_round_reaches_the_job() -> None:
    spec = parse_job_spec({**LEAST, "sites_per_round": 2, "staleness_max": 1, "ranges": 2})
    assert spec.job(identifier=JobId("d-00000001"), committee=()).sites_per_round == 2


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({"sites_per_round": 1}, "a round needs 2 updates"),
        ({"sites_per_round": 4, "sites_min": 5}, "a round needs 5 updates"),
        ({"sites_per_round": 4, "regions": ["*"]}, "does not go with regions"),
        ({"sites_per_round": 4, "correction": "scaffold"}, "does not go with correction"),
        ({"sites_per_round": 0.1}, "sites_per_round"),
        ({"sites_per_round": -1}, "sites_per_round"),
        ({"sites_per_round": 4, "sites_min": "all"}, "sites_min"),
    ],
)
def test_a_sample_that_cannot_work_is_refused(keys: dict[str, object], said: str) -> None:
    with pytest.raises(UsageError, match=said):
        parse_job_spec({**LEAST, **keys})


@pytest.mark.parametrize(
    ("keys", "saying"),
    [
        ({"repeat": True}, "repeat"),
        ({"repeat": {"label_new": 5}}, "labels_new"),
        ({"repeat": {"hours_min": -1}}, "hours_min"),
        ({"repeat": {}, "regions": ["*"]}, "repeat does not go with regions"),
        ({"repeat": {}, "privacy": {"epsilon": 3.0, "unit": "shard"}}, "labels_new must be 0"),
    ],
)
def test_a_repeat_that_cannot_work_is_refused(keys, saying):
    with pytest.raises(UsageError, match=saying):
        parse_job_file({"name": "a", "dataset": "d", "recipe": "mnist-2nn", **keys})
