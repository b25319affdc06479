"""The job file's ``result_bits`` and ``overlap``, and ``update_bits`` with ``ranges``."""

from typing import Any

import pytest

from agent.drivers.training.job_files import parse_job_file
from agent.foundation.errors import UsageError
from agent.foundation.ids import JobId
from agent.wire.capability_levels import Capability
from agent.wire.documents.kinds import capability_for_job

PLAIN = {"name": "j", "dataset": "d", "recipe": "mnist-2nn"}
TREES = {"recipe": "trees", "trees": {"target": "y", "features": ["x"]}}
DETECTOR = {"recipe": "detector", "base": "hf:a/b", "classes": {"labels": ["person"]}}
NEITHER = {
    "secure_sum": {"privacy": {"secure_sum": True}},
    "correction": {"correction": "scaffold"},
    "sites_per_round": {"sites_per_round": 2},
    "evaluate_only": {"evaluate_only": True, "start": "a.safetensors"},
    "the recipe trees": TREES,
    "the recipe detector": DETECTOR,
}
ONLY_RESULT_BITS = {"epsilon": {"privacy": {"epsilon": 3.0}}, "proximal": {"proximal": 0.01}, "repeat": {"repeat": {}}}


def refusal(**keys: Any) -> str:
    with pytest.raises(UsageError) as caught:
        parse_job_file(PLAIN | keys)
    return caught.value.why


@pytest.mark.parametrize("keys", [{"result_bits": 4}, {"overlap": 0.2}, {"update_bits": 8, "ranges": 4}])
def test_older_sites_cannot_read_a_job_with_the_new_exchange(keys: dict[str, Any]) -> None:
    spec = parse_job_file(PLAIN | keys)
    job = spec.job(identifier=JobId("j"), committee=())
    assert {key: getattr(job, key) for key in keys} == keys
    assert spec.is_split
    assert capability_for_job(job) == Capability.SPLITS_JOBS


@pytest.mark.parametrize("keys", [{"result_bits": 32, "overlap": 0}, {"update_bits": 8}, {"ranges": 4}])
def test_older_sites_still_take_part_in_other_jobs(keys: dict[str, Any]) -> None:
    assert not parse_job_file(PLAIN | keys).is_split


@pytest.mark.parametrize("other", NEITHER)
def test_result_bits_names_what_it_does_not_go_with(other: str) -> None:
    parse_job_file(PLAIN | NEITHER[other] | {"result_bits": 32})
    assert f"result_bits does not go with {other}: " in refusal(result_bits=8, **NEITHER[other])


@pytest.mark.parametrize("other", NEITHER | ONLY_RESULT_BITS)
def test_overlap_names_what_it_does_not_go_with(other: str) -> None:
    keys = (NEITHER | ONLY_RESULT_BITS)[other]
    parse_job_file(PLAIN | keys | {"overlap": 0})
    assert f"overlap does not go with {other}: " in refusal(overlap=0.2, **keys)


@pytest.mark.parametrize(
    "keys", [*ONLY_RESULT_BITS.values(), {"rule": "median"}, {"staleness_max": 2}, {"regions": ["*"]}]
)
def test_result_bits_goes_with_other_keys(keys: dict[str, Any]) -> None:
    assert parse_job_file(PLAIN | keys | {"result_bits": 4}).result_bits == 4


def test_values_have_limits() -> None:
    assert "it must be 32, 8 or 4" in refusal(result_bits=16)
    assert "0.5" in refusal(overlap=0.6)
