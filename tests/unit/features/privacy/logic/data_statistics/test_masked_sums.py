"""Secure sums give the statistics of the plain ones, and an asking site that lies gets no single site's."""

import json
from dataclasses import replace
from functools import reduce
from pathlib import Path
from random import Random

import numpy as np
import pytest

from agent.features.privacy.logic.budget.noisy_counts import noisy_sums
from agent.features.privacy.logic.data_statistics import masked_sums
from agent.features.privacy.logic.data_statistics.buckets import BUCKET
from agent.features.privacy.logic.data_statistics.disclosure import describe
from agent.features.privacy.logic.data_statistics.masked_sums import CohortTotal, OwnSums
from agent.features.privacy.logic.data_statistics.request import parse_request
from agent.features.privacy.logic.data_statistics.sums import Totals, packed_moments
from agent.features.privacy.logic.secure_sums.masks import added
from agent.features.privacy.workers.dataset_sums import sums_of
from agent.foundation.errors import Malformed, Refused, UsageError
from agent.logic.training.trainer_messages import LocalData
from agent.wire.mesh_calls import CALLS, REPLIES
from agent.wire.statistics_messages import ColumnSums, DataSums, MaskedSums
from tests.table_files import write_csv
from tests.unit.features.privacy.logic.data_statistics.played_signer import PlayedSigner

TEXT = json.dumps({"dataset": "d", "classes": {"ward": ["north", "south", "nobody"]}})


def sites_of(every: list[DataSums], sites_min: int = 1, text: str = TEXT) -> list[OwnSums]:
    ids = [bytes([at]) * 32 for at in range(len(every))]
    return [
        OwnSums(site, PlayedSigner(site), text, sums, sites_min, site) for site, sums in zip(ids, every, strict=True)
    ]


def summed(sites: list[OwnSums], text: str = TEXT, changed=lambda row: row) -> dict:
    total = CohortTotal(text, [REPLIES.unpack(REPLIES.pack(site.offer)) for site in sites])
    while total.wanted is not None:
        wanted = CALLS.unpack(CALLS.pack(total.wanted))
        for site in sites:
            site.join(wanted.cohort)
        rows = [REPLIES.unpack(REPLIES.pack(MaskedSums(site.masked_row(wanted)))).row for site in sites]
        total.open(changed(reduce(added, rows)))
    totals = Totals(parse_request(text))
    totals.add_cohort(sum(site.offer.rows for site in sites), total.columns())
    return describe(totals)


def plain(every: list[DataSums], text: str = TEXT) -> dict:
    totals = Totals(parse_request(text))
    for sums in every:
        totals.add(sums)
    return describe(totals)


def read(folder: Path, seed: int, text: str = TEXT) -> DataSums:
    rng, rows = np.random.default_rng(seed), 100 + 70 * seed
    columns = {
        "age": rng.normal(50, 12, rows).round(),
        "huge": rng.normal(0, 1, rows) * 10.0 ** rng.integers(-30, 37, rows),
        "seen": np.datetime64("2023-01-13") + rng.integers(0, 700, rows).astype("timedelta64[D]"),
        "ward": rng.choice(["north", "south", "x", ""], rows),
        "sparse": np.where(rng.random(rows) < 0.5 * seed, -1.5, np.nan),
        "rare": np.arange(rows) < 1,
        f"own {seed}": rng.random(rows),
        "mixed": rng.choice(["a", "b"] if seed == 1 else [1, 2], rows),
        "unclear": ["about 5", *["5"] * (rows - 1)],
    }
    path = write_csv(folder / f"{seed}.csv", columns)
    return sums_of(LocalData(str(path)), ["*"], parse_request(text))


def simple(value: int, *names: str) -> DataSums:
    moments, buckets = packed_moments(20, value, 0), BUCKET.pack(40_000 + value, 20)
    return DataSums(20, tuple(ColumnSums(name, "numbers", 0, (), *moments, buckets) for name in names))


@pytest.mark.parametrize("count", [1, 2, 4])
def test_the_total_is_that_of_plain_sums(count: int, tmp_path: Path) -> None:
    every = [read(tmp_path, seed) for seed in range(count)]
    found = summed(sites_of(every))
    assert found == plain(every)
    assert found["columns"]["age"]["histogram"]
    assert found["columns"]["rare"]["mean"] is None


def test_sums_with_noise_are_added_alike(tmp_path: Path) -> None:
    noise = {"columns": ["age", "ward"], "epsilon": 1.0, "ranges": {"age": [0, 100]}}
    text = json.dumps(json.loads(TEXT) | noise)
    every = [noisy_sums(read(tmp_path, at, text), parse_request(text), 5.0, Random(at)) for at in range(3)]
    assert summed(sites_of(every, 3, text), text) == plain(every, text)


def test_a_row_looks_random_and_no_mask_hides_two_rows() -> None:
    sites = sites_of([simple(at, "x") for at in range(3)], 3)
    first = CohortTotal(TEXT, [site.offer for site in sites]).wanted
    sites[0].join(first.cohort)
    # Nearly all numbers are zeros, and those of these parts are.
    rows = [sites[0].masked_row(replace(first, level=2, parts=((0, at),))) for at in (1, 2)]
    assert all(row.count(0) < 8 for row in (*rows, sites[0].masked_row(first)))
    assert sum(word == other for word, other in zip(*rows, strict=True)) < 8


def test_a_site_joins_only_one_cohort_of_enough_real_sites() -> None:
    site, *others = sites_of([simple(at, "x") for at in range(4)], 3)
    whole = CohortTotal(TEXT, [member.offer for member in (site, *others)]).wanted.cohort
    own, second, third, _ = whole.keys
    of_other_request = sites_of([simple(0, "x")] * 3, 3, "another")[2].offer.key
    for keys in (
        (own, second),
        (own, second, second),
        whole.keys[1:],
        (own, second, of_other_request),
        (own, second, replace(third, public=second.public)),
        (own, second, replace(third, sites_min=1)),
    ):
        with pytest.raises(Refused):
            site.join(replace(whole, keys=keys))
    site.join(whole)
    with pytest.raises(Refused, match="already"):
        site.join(replace(whole, keys=whole.keys[:3]))


def test_a_column_of_too_few_sites_is_in_no_sum_whatever_the_asking_site_claims() -> None:
    every = [simple(1, "x", "hiv"), simple(2, "x", "hiv"), simple(3, "x")]
    assert [*summed(sites_of(every, 3))["columns"]] == ["x"]
    sites = sites_of(every, 3)
    wanted = CohortTotal(TEXT, [site.offer for site in sites]).wanted
    lie = replace(wanted, cohort=replace(wanted.cohort, lists=wanted.cohort.lists[:1]))
    sites[0].join(lie.cohort)
    with pytest.raises(Malformed, match="not those that it has signed"):
        sites[0].masked_row(lie)


def test_buckets_that_only_some_sites_have_counted_are_in_no_sum() -> None:
    without = DataSums(20, (replace(simple(1, "x").columns[0], buckets=b""),))
    sites = sites_of([simple(1, "x"), without, without], 3)
    wanted = CohortTotal(TEXT, [site.offer for site in sites]).wanted
    assert wanted.parts == ()
    sites[0].join(wanted.cohort)
    with pytest.raises(Malformed, match="has none"):
        sites[0].masked_row(replace(wanted, level=2, parts=((0, 975),)))


def test_the_widest_columns_give_way_but_none_whose_mean_could_betray(tmp_path, monkeypatch) -> None:
    every = [read(tmp_path, seed) for seed in range(3)]
    monkeypatch.setattr(masked_sums, "PARTS_MAX", 250)
    found, wanted = summed(sites_of(every))["columns"], plain(every)["columns"]
    assert (found["huge"]["median"], found["huge"]["mean"]) == (None, wanted["huge"]["mean"])
    assert found["age"] == wanted["age"]
    monkeypatch.setattr(masked_sums, "PARTS_MAX", 2)
    with pytest.raises(UsageError, match="too many columns"):
        summed(sites_of(every))


@pytest.mark.parametrize("seed", range(5))
def test_a_wrong_row_ends_the_request(seed: int) -> None:
    sites = sites_of([simple(at, "x") for at in range(3)])
    with pytest.raises(Malformed, match="contradict"):
        summed(sites, changed=lambda row: Random(seed).randbytes(len(row)))
