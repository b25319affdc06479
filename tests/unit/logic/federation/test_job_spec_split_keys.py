import tomllib
from dataclasses import replace

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import Malformed, UsageError
from agent.wire.capability_levels import Capability
from agent.wire.documents.kinds import BODIES, capability_for_job
from agent.wire.messagepack_codec import Tagged

PRIVATE = 'name = "a"\nrecipe = "mnist-2nn"\ndataset = "corpus"\n'
SHARED = PRIVATE.replace("corpus", "shared:corpus")


def job_of(text):
    return parse_job_file(tomllib.loads(text), text).job(identifier="a-1", committee=())


def test_epochs_are_passes_over_a_shared_dataset_and_end_the_job():
    plain, passes = job_of(SHARED), job_of(f"{SHARED}epochs = 2")
    assert (plain.round_steps, plain.rounds, plain.passes) == (100, 10, 0)
    assert (passes.epochs, passes.rounds, passes.passes) == (1, 10_000, 2)
    assert job_of(f"{SHARED}epochs = 2\nrounds = 7").rounds == 7
    assert not job_of(f"{PRIVATE}epochs = 2").is_split


def test_time_limits_follow_the_length_of_a_round():
    assert job_of(f"{SHARED}round_seconds = 900").round_timeout_s == 900
    assert job_of(f"{SHARED}round_seconds = 900\nround_timeout_s = 10").round_s_max == 940


@pytest.mark.parametrize(
    ("text", "said"),
    [
        (f"{SHARED}round_steps = 5\nround_seconds = 5", "round_seconds does not go with round_steps"),
        (f"{SHARED}regions = ['*']", "regions does not go with a shared dataset"),
        (f"{SHARED}correction = 'scaffold'", "correction does not go with a shared dataset"),
        (f"{SHARED}epochs = 1\nrule = 'median'", "rule does not go with a shared dataset"),
        (f"{SHARED}[repeat]", "repeat does not go with a shared dataset"),
        (f"{SHARED}[privacy]\nsecure_sum = true", "privacy does not go with a shared dataset"),
        (f"{PRIVATE}round_steps = 5\n[privacy]\nepsilon = 3.0", "privacy does not go with round_steps"),
        (f"{PRIVATE}round_seconds = 5\nepochs = 2", "epochs does not go with round_seconds"),
        (f"{SHARED}passes = 2", "passes"),
        (SHARED.replace("corpus", ""), "after shared: for a shared dataset"),
    ],
)
def test_what_cannot_work_is_refused(text, said):
    with pytest.raises(UsageError) as caught:
        job_of(text)
    assert said in caught.value.why


@pytest.mark.parametrize("text", [SHARED, f"{PRIVATE}round_steps = 5", f"{PRIVATE}round_seconds = 5\nupdate_bits = 8"])
def test_such_a_job_travels_only_in_a_form_that_older_sites_cannot_read(text):
    job = job_of(text)
    assert capability_for_job(job) == Capability.SPLITS_JOBS
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(Malformed, match="older sites would ignore"):
        BODIES.unpack(Tagged({3: type(job)}).pack(replace(job, update_bits=32)))


ADAPTER = {"name": "a", "dataset": "d", "code": "00" * 32, "base": "00" * 32, "publish": "m", "publish_base": "smol:1"}
RECIPE = {"name": "a", "dataset": "d", "recipe": "causal-lm", "base": "b", "publish": "m", "publish_base": "smol"}


def test_a_job_with_an_adapter_travels_only_to_sites_that_know_adapters():
    job = parse_job_file(ADAPTER).job(identifier="a-1", committee=())
    assert (job.publish_as, capability_for_job(job)) == ("adapter", Capability.ENGINES)
    assert not job.is_split, "it trains as it would without publish_base"
    assert BODIES.unpack(BODIES.pack(job)) == job
    with pytest.raises(Malformed, match="older sites would ignore"):
        BODIES.unpack(Tagged({3: type(job)}).pack(job))


@pytest.mark.parametrize(
    ("keys", "said"),
    [
        (RECIPE, "the job trains all weights"),
        (ADAPTER | {"publish": ""}, "does nothing without publish"),
        (ADAPTER | {"publish": "smol"}, "give the adapter another name"),
        (ADAPTER | {"publish_base": "smol:"}, "NAME or NAME:VERSION"),
        (ADAPTER | {"publish_base": "", "publish_as": "adapter"}, "needs publish_base"),
        (ADAPTER | {"publish_as": ""}, "publish_as does not go with publish_base"),
        (ADAPTER | {"base": ""}, "train a LoRA adapter on a base"),
        (RECIPE | {"recipe": "detector"}, "does not go with"),
    ],
)
def test_publish_base_is_refused_where_no_adapter_can_come_of_it(keys, said):
    with pytest.raises(UsageError) as caught:
        parse_job_file(keys)
    assert said in caught.value.why
