"""What the recipe causal-lm chooses, and what it says about figures that it lacks."""

from dataclasses import replace
from typing import Any

import pytest

from agent.cli.jobs.checks_without_data import BuiltModel
from agent.cli.jobs.code_recipes import with_recipe_name
from agent.cli.jobs.estimate_report import format_estimate, report_estimate
from agent.cli.jobs.round_planning import Basis, GivenFigures, describe_basis, has_choice, with_chosen_exchange
from agent.drivers.training.job_files import parse_job_file
from agent.logic.federation.planning.exchange_choice import CHOSEN_KEYS
from agent.wire.answers.jobs import EarlierRounds, JobSurvey, MeasuredLinks, MeasuredTransfer
from agent.wire.catalog_documents import Job

FILE = {"name": "lm", "recipe": "causal-lm", "dataset": "texts", "base": "hf:a/b"}
COMMITTEE = tuple(bytes([number]) * 32 for number in range(3))
MODEL = BuiltModel(values=100_000_000)
NOTHING = GivenFigures()
FOUR_BITS = {"ranges": 8, "update_bits": 4, "result_bits": 4}


def job_of(keys: dict[str, Any]) -> Job:
    spec = parse_job_file(FILE | keys)
    return with_recipe_name(spec.with_code(bytes(32)).job(identifier="lm-1", committee=COMMITTEE), spec)


def ring_of(*mbits: float, untested: dict[str, str] | None = None) -> MeasuredLinks:
    """Return tests with these results, from site-0 to site-1 and so on, and from the last site to site-0."""
    transfers = [
        MeasuredTransfer(source=f"site-{n}", receiver=f"site-{(n + 1) % len(mbits)}", bytes_per_s=mbit * 125_000)
        for n, mbit in enumerate(mbits)
    ]
    return MeasuredLinks(transfers=transfers, round_trip_s=0.01, untested=untested or {})


def basis_of(job: Job, mbit: float, built: BuiltModel = MODEL, given: GivenFigures = NOTHING, **more: Any) -> Basis:
    links = ring_of(*[mbit] * 8)
    survey = {"sites": 8, "uncounted_sites": [], "region_sites": [], "links": links}
    survey |= {"hidden_sites": 0, "metered_sites": 0, "hidden_metered_sites": 0}
    survey |= {"has_launcher_sites": False, "earlier": None}
    return describe_basis(JobSurvey(**survey | more), job, built, given)


def choose(keys: dict[str, Any], mbit: float, **more: Any) -> tuple[dict[str, Any], str]:
    job = job_of(keys)
    chosen = with_chosen_exchange(job, FILE | keys, basis_of(job, mbit, **more))
    changed = {key: getattr(chosen, key) for key in CHOSEN_KEYS if getattr(chosen, key) != getattr(job, key)}
    return changed, chosen.exchange_note


@pytest.mark.parametrize(
    ("mbit", "expected"),
    [
        (25_000, {}),
        (2_500, {"ranges": 8}),
        (200, {"ranges": 8, "update_bits": 8, "result_bits": 8}),
        (100, FOUR_BITS),
        (20, FOUR_BITS | {"overlap": 0.2}),
    ],
)
def test_slower_links_get_the_settings_that_cost_more_loss(mbit: float, expected: dict[str, Any]) -> None:
    chosen, note = choose({"round_seconds": 300}, mbit)
    assert chosen == expected
    assert f"links of {mbit:,} Mbit/s" in note
    assert ("may understate" in note) == (mbit > 200)
    assert all(f"{key} = {value}" in note.splitlines()[0] for key, value in expected.items())


def test_keys_of_the_file_stay_also_if_they_have_their_default() -> None:
    assert choose({"round_seconds": 300, "update_bits": 32, "overlap": 0}, 20)[0] == {"ranges": 8, "result_bits": 4}


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({"privacy": {"secure_sum": True}}, {"ranges"}),
        ({"rule": "median"}, {"update_bits", "result_bits", "overlap"}),
        ({"sites_per_round": 8}, {"ranges", "update_bits"}),
        ({"proximal": 0.01}, {"ranges", "update_bits", "result_bits"}),
    ],
)
def test_it_chooses_only_what_the_other_keys_allow(keys: dict[str, Any], expected: set[str]) -> None:
    assert {*choose({"round_seconds": 300, **keys}, 20)[0]} == expected


def test_it_respects_secure_aggregation_that_the_site_has_added() -> None:
    job = job_of({"round_seconds": 300, "privacy": {"secure_sum": True}})
    chosen = with_chosen_exchange(job, FILE | {"round_seconds": 300}, basis_of(job, 20))
    assert (chosen.update_bits, chosen.result_bits, chosen.overlap) == (32, 32, 0)


def test_sites_behind_a_relay_get_no_ranges() -> None:
    assert "ranges" not in choose({"round_seconds": 300}, 20, hidden_sites=2)[0]
    assert "ranges" in choose({"round_seconds": 300}, 20, hidden_sites=1)[0]


def test_metered_sites_get_no_range() -> None:
    assert choose({"round_seconds": 300}, 20, metered_sites=2)[0]["ranges"] == 6


def test_the_estimate_counts_and_names_the_relay_and_the_metered_sites() -> None:
    job = job_of(FOUR_BITS)
    plain = report_estimate(job, basis_of(job, 20, hidden_sites=1))
    relayed = report_estimate(job, basis_of(job, 20, hidden_sites=3, metered_sites=1))
    assert relayed["sent_bytes"] > 2 * plain["sent_bytes"]
    assert not {"relay", "owners"} & plain["rests_on"].keys()
    said = "\n".join(format_estimate(relayed))
    assert "3 sites are behind NAT" in said
    assert "only 7 of 8 sites can average ranges" in said


@pytest.mark.parametrize(
    ("mbits", "said"),
    [
        pytest.param((40, 30, 2.02, 1.77), "30 Mbit/s (the slowest 1.77 Mbit/s, at site-3)", id="a slow source"),
        pytest.param((40, 30, 1.77, 2.02), "30 Mbit/s (the slowest 1.77 Mbit/s, at site-3)", id="a slow receiver"),
        pytest.param((40, 30, 30, 3), "30 Mbit/s (the slowest 3 Mbit/s, from site-3 to site-0)", id="a slow uplink"),
        pytest.param((3, 4, 4, 4), "4 Mbit/s (the slowest 3 Mbit/s, from site-0 to site-1)", id="all are slow"),
    ],
)
def test_one_slow_site_is_named_and_does_not_make_the_others_look_slow(mbits: tuple[float, ...], said: str) -> None:
    basis = basis_of(job_of({}), 0, links=ring_of(*mbits))
    assert basis.origins["links"].startswith(f"links of {said}")
    assert basis.found is not None
    assert basis.found.links.slowest_bytes_per_s == min(mbits) * 125_000


def test_a_site_with_a_launcher_cannot_overlap() -> None:
    assert choose({"round_seconds": 300}, 20, has_launcher_sites=True)[0] == FOUR_BITS
    job = job_of({"round_seconds": 300, "overlap": 0.2})
    assert report_estimate(job, basis_of(job, 20, has_launcher_sites=True))["hidden_s"] == 0


def test_an_assumed_training_time_is_named_and_never_leads_to_overlap() -> None:
    chosen, note = choose({}, 20)
    assert chosen == FOUR_BITS
    assert "60 s of training are assumed" in note
    assert "--train-seconds" in note
    earlier = EarlierRounds(job="lm-0", training_s=60.0, parameters_bytes=None)
    chosen, note = choose({}, 20, earlier=earlier)
    assert (chosen["overlap"], "lm-0" in note, "assumed" in note) == (0.2, True, False)


def test_a_link_that_is_not_measured_is_never_taken_for_a_fast_one() -> None:
    links = ring_of(*[24_000] * 7, untested={"shop": "its link is metered"})
    chosen, note = choose({"round_seconds": 300}, 0, links=links)
    assert "update_bits" in chosen
    assert "100 Mbit/s are assumed for shop (its link is metered); give the speed with --link-mbit" in note


def test_nothing_is_chosen_for_a_model_of_unknown_size() -> None:
    chosen, note = choose({}, 20, built=BuiltModel(origin="this machine lacks torch"))
    assert chosen == {}
    assert "(this machine lacks torch); give it with --parameters" in note
    assert choose({}, 20, built=BuiltModel(), given=GivenFigures(parameters=1e8))[0] == FOUR_BITS


def test_no_link_is_measured_without_a_choice() -> None:
    job = job_of({})
    assert has_choice(job, FILE, MODEL, NOTHING)
    assert not has_choice(job, FILE, BuiltModel(values=100_000), NOTHING)
    assert not has_choice(replace(job, recipe="code"), FILE, MODEL, NOTHING)
    assert not has_choice(job, FILE | dict.fromkeys(CHOSEN_KEYS), MODEL, NOTHING)


def test_without_a_training_time_the_estimate_has_only_the_exchange() -> None:
    job = job_of({})
    report = report_estimate(job, basis_of(job, 100))
    assert (report["round_s"], report["busy_share"], report["steps_s"]["training"]) == (None, None, None)
    assert report["exchange_s"] == pytest.approx(sum(filter(None, report["steps_s"].values())))
    assert next(format_estimate(report)).endswith("s besides its training")
