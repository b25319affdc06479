"""The targets of ``make fuzz`` still fit the parsers, and its harness still notices what goes wrong."""

import json
from random import Random
from types import SimpleNamespace

import pytest

from agent.foundation.errors import UsageError
from tests.fuzz import harness
from tests.fuzz.__main__ import next_target


@pytest.mark.slow
@pytest.mark.parametrize("name", harness.NAMES)
def test_the_parser_accepts_every_seed(name, tmp_path):
    target, random = harness.load(name), Random(0)
    seeds = list(target.seeds())
    for seed in seeds:
        assert len(seed) <= harness.INPUT_BYTES_MAX
        target.run(seed, tmp_path)
    assert any(target.mutate(seed, random) != seed for seed in seeds * 20)


def refuse(*_):
    raise UsageError("it is damaged")


def crash(data, _):
    return data[0]


def spin(*_):
    while True:
        pass


def allocate(*_):
    try:
        bytes(1 << 60)
    except MemoryError:
        raise UsageError("it is damaged") from None


@pytest.mark.parametrize(("run", "error"), [(refuse, None), (crash, "IndexError"), (allocate, "MemoryError")])
def test_every_error_but_a_refusal_is_a_finding(run, error):
    finding = harness.check(SimpleNamespace(run=run, REFUSALS=(UsageError,)), b"", None, hang_cpu_s=100)
    assert (finding and finding.name) == (error and f"{error}-test_fuzz_targets-{run.__name__}")


def test_a_hang_is_a_finding():
    assert harness.check(SimpleNamespace(run=spin, REFUSALS=()), b"", None, hang_cpu_s=0.2).name.startswith("Hang-")


def test_a_target_with_growing_coverage_goes_first_until_its_time_is_spent(tmp_path):
    states = stale, growing = tmp_path / "stale", tmp_path / "growing"
    for state, progress in ((stale, {"cpu_s": 60, "turns": 1}), (growing, {"cpu_s": 120, "turns": 2, "new_edges": 1})):
        state.mkdir()
        (state / "progress.json").write_text(json.dumps(progress))
    assert [next_target(states, budget_s) for budget_s in (200, 100, 60)] == [growing, stale, None]
