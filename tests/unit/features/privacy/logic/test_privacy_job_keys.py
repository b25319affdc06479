"""The keys that protect a job, from its file to the form that older releases cannot read."""

from typing import Any

import msgpack
import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import Malformed, UsageError
from agent.foundation.ids import JobId
from agent.logic.catalog.toml_format import write
from agent.wire.catalog_documents import Job, Privacy, UnknownDocument
from agent.wire.documents.kinds import BODIES
from agent.wire.messagepack_codec import Tagged, pack

SECURE = {"privacy": {"secure_sum": True}}


def job_of(**keys: Any) -> Job:
    spec = parse_job_file({"name": "j", "dataset": "d", "recipe": "mnist-2nn", **keys})
    made = spec.job(identifier=JobId("j-1"), committee=())
    assert spec.is_protected == made.is_protected
    return made


@pytest.mark.parametrize("keys", [SECURE, {"privacy": {"epsilon": 3}}, {"rule": "median"}, {"update_bits": 4}], ids=str)
def test_older_releases_cannot_decode_a_job_with_any_of_the_keys(keys: dict[str, Any]) -> None:
    job = job_of(**keys)
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(Malformed):
        Tagged({3: Job}, others=UnknownDocument).unpack(BODIES.pack(job))
    with pytest.raises(Malformed, match="older sites would ignore"):
        BODIES.unpack(msgpack.packb([3, msgpack.unpackb(pack(job))]))
    assert write(job) != write(job_of())


def test_keys_that_say_the_default_leave_the_job_as_it_was() -> None:
    job = job_of(privacy={"secure_sum": False}, rule="mean", update_bits=32, bad_sites_max=0)
    assert BODIES.pack(job) == BODIES.pack(job_of())
    assert BODIES.has_tag(BODIES.pack(job), Job)


def test_the_fewest_sites_default_to_what_the_protection_needs() -> None:
    job = job_of(privacy={"secure_sum": True, "colluders": 3})
    assert (job.sites_min, job.privacy) == (5, Privacy(secure_sum=True, colluders=3))
    assert job_of(rule="trimmed", bad_sites_max=3).sites_min == 7
    job = job_of(**SECURE, regions=["*"], staleness_max=1)
    assert (job.sites_min, job.region_sites_min) == (2, 3)
    assert job_of(**SECURE, regions=["*"], rule="median").rule == "median"


@pytest.mark.parametrize(
    ("keys", "sites_min"),
    [({"sites_min": 2, "staleness_max": 2}, 3), ({"region_sites_min": 5, "rule": "median"}, 5), ({"sites_min": 7}, 7)],
)
def test_the_file_of_a_job_with_regions_evaluates_in_a_sum_that_is_no_smaller(
    keys: dict[str, Any], sites_min: int
) -> None:
    trained = {"name": "j", "dataset": "d", "recipe": "mnist-2nn", "regions": ["*"], **SECURE, **keys}
    parse_job_file(trained)
    spec = parse_job_file({**trained, "evaluate_only": True, "start": "j-00000001"})
    assert (spec.sites_min, spec.regions, spec.staleness_max) == (sites_min, (), 0)


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        ({**SECURE, "sites_min": 2}, "sites_min is 2, but secure aggregation needs two sites besides"),
        (
            {"privacy": {"epsilon": 3}, "regions": ["*"], "staleness_max": 2, "local_rounds_max": 1},
            "local_rounds_max does not go with epsilon",
        ),
        ({**SECURE, "sites_min": 65}, "at most 64 sites"),
        ({**SECURE, "sites_per_round": 65}, "at most 64 sites"),
        ({**SECURE, "sites_per_round": 2}, "a round needs 3 updates"),
        ({**SECURE, "regions": ["*"], "region_sites_min": 2}, "region_sites_min is 2"),
        ({**SECURE, "staleness_max": 1}, "alone in its sum"),
        ({**SECURE, "is_float_mean": True}, "only in integers"),
        ({**SECURE, "update_bits": 8}, "all 32 bits"),
        ({**SECURE, "rule": "median"}, "which the sum hides"),
        ({"privacy": {"epsilon": 1}, "correction": "scaffold"}, "without noise"),
        ({"privacy": {"epsilon": 0}}, "privacy.epsilon is 0.0; it must be from"),
        ({"privacy": {"epsilon": float("nan")}}, "privacy.epsilon is nan"),
        ({"privacy": {"clip": 1}}, "does nothing without epsilon"),
        ({"privacy": {"epsilon": 1, "shards": 4}}, 'does nothing without unit = "shard"'),
        ({"privacy": {"colluders": 2}}, "does nothing without secure_sum"),
        ({"privacy": {"secure_sums": True}}, "did you mean 'secure_sum'"),
        ({"privacy": {"secure_sum": "yes", "colluders": "2"}}, "true or false"),
        ({"privacy": True}, "is a section"),
        ({"privacy": {"rounds": 3}}, "unknown key 'privacy.rounds'"),
        ({"rule": "trimmed", "ranges": 2}, "compares whole updates"),
        ({"rule": "trimmed", "bad_sites_max": 2, "sites_min": 4}, "make it at least 5"),
        ({"rule": ["median"]}, "it must be 'mean' or"),
        ({"bad_sites_max": 1}, "does nothing without a robust rule"),
        ({"update_bits": 16}, "it must be 32, 8 or 4"),
        ({"update_bits": 8, "correction": "scaffold"}, "need all their bits"),
    ],
)
def test_what_cannot_work_or_would_protect_nothing_is_refused_with_the_reason(keys: dict[str, Any], said: str) -> None:
    with pytest.raises(UsageError) as caught:
        job_of(**keys)
    assert said in str(caught.value)


def test_a_standing_job_with_secure_sums_publishes_a_round_that_the_sites_have_measured() -> None:
    keys = {"repeat": {}, "publish": "m", "privacy": {"secure_sum": True}}
    assert job_of(**keys, rounds=5).patience == 5
    assert job_of(**keys, rounds=5, patience=2).patience == 2
    assert not job_of(**keys | {"privacy": {}}, rounds=5).patience
    assert not job_of(**keys, rounds=1, publish_if_worse=True).patience
    with pytest.raises(UsageError, match="only a second round measures"):
        job_of(**keys, rounds=1)
