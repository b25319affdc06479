"""A site's answers while it reads, when its audit log fails, and under its label."""

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.config.sections.datasets import DatasetSection
from agent.config.sections.training import TrainingSection
from agent.drivers.datasets.labelled_residency import OUTDATED, write_marks
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon import statistics_contribution
from agent.features.privacy.daemon.statistics_contribution import REQUESTS_AT_ONCE_MAX, StatisticsContribution
from agent.features.privacy.logic.data_statistics.masked_sums import CohortTotal
from agent.features.privacy.logic.data_statistics.worker_messages import SumsFailed
from agent.foundation.errors import StoreFault
from agent.logic.identity.certificates import key_id
from agent.logic.identity.publishers import new_publisher
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.catalog_documents import Submitter
from agent.wire.mesh_calls import Declined
from agent.wire.residency_matching import Group
from agent.wire.statistics_messages import (
    DataSums,
    MaskedSums,
    NoSumsYet,
    StatisticsOffer,
    StatisticsOfferRequest,
    signed_text,
)
from tests.unit.daemon.played_ledgers import played_ledgers
from tests.unit.features.privacy.logic.data_statistics.played_signer import PlayedSigner

ME, KEY = bytes(32), Ed25519PrivateKey.from_private_bytes(bytes(32))


def wanted(**more: object) -> StatisticsOfferRequest:
    text = json.dumps({"dataset": "d", "site": ME.hex(), "at": wall_s(), **more})
    return StatisticsOfferRequest(text, key_id(KEY.public_key()), KEY.sign(signed_text(text)))


class PlayedSite:
    """In Germany, with a data set that stays in the EU."""

    def __init__(self) -> None:
        self.reads, self.has_read, self.entries, self.is_full = 0, asyncio.Event(), [], False
        self.submitters = [Submitter("submitter", "anna", KEY.public_key().public_bytes_raw())]
        site = SimpleNamespace(
            me=ME,
            identity=SimpleNamespace(claims=SimpleNamespace(name="a", jurisdiction="DE")),
            identities=SimpleNamespace(groups=(Group("EU", ("DE", "FR")),)),
            trust=SimpleNamespace(admins=dict, admin_names=dict),
            catalog=SimpleNamespace(of_kind=lambda kind: [body for body in self.submitters if isinstance(body, kind)]),
            settings=SimpleNamespace(can_train=True),
            signer=PlayedSigner(ME),
            is_behind=False,
        )
        bound = DatasetSection(Path("/d"), residency=("EU",), statistics=("*",))
        settings = SimpleNamespace(datasets={"d": bound}, training=TrainingSection())
        driver = SimpleNamespace(site=site, spawn=asyncio.create_task)
        self.contribution = StatisticsContribution(settings, driver, self, played_ledgers(settings.datasets), wall_s())
        self.datasets = settings.datasets
        self.answer = self.contribution.answer

    async def read(self, _: object) -> DataSums:
        self.reads += 1
        await self.has_read.wait()
        return DataSums(20, ())

    async def write(self, decision: object, _: int) -> None:
        if self.is_full:
            raise StoreFault("the disk is full")
        self.entries.append(decision)

    def note(self, *_: object) -> None:
        pass


@pytest.fixture
def site(monkeypatch: pytest.MonkeyPatch) -> PlayedSite:
    monkeypatch.setattr(statistics_contribution, "read_sums", (site := PlayedSite()).read)
    site.has_read.set()
    return site


async def test_a_caller_that_asks_again_gets_the_sums_of_one_reading(
    site: PlayedSite, monkeypatch: pytest.MonkeyPatch
) -> None:
    site.has_read.clear()
    *waiting, last = (wanted(columns=[f"c{n}"]) for n in range(REQUESTS_AT_ONCE_MAX + 1))
    with monkeypatch.context() as patch:
        patch.setattr(statistics_contribution, "WAIT_S", 0.001)
        for request in waiting * 2:
            assert await site.answer(ME, request) == NoSumsYet(has_data=True)
        assert "busy" in (await site.answer(ME, last)).reason
    assert (site.reads, site.entries) == (1, [])
    site.has_read.set()
    for request in waiting:
        offer = await site.answer(ME, request)
        assert (offer.rows, offer.label) == (20, ("EU",))
    assert site.reads == len(site.entries) == REQUESTS_AT_ONCE_MAX


async def test_sums_that_are_being_read_stay_here_if_the_operator_forbids_them(site: PlayedSite) -> None:
    site.has_read.clear()
    asking = asyncio.create_task(site.answer(ME, wanted()))
    while not site.reads:  # noqa: ASYNC110
        await asyncio.sleep(0)
    site.has_read.set()
    site.contribution.reconfigure(SimpleNamespace(datasets={"d": DatasetSection(Path("/d"))}))
    assert await asking == NoSumsYet(has_data=True)
    assert isinstance(await site.answer(ME, wanted()), Declined)
    assert site.entries == []


async def test_nothing_leaves_without_an_entry_in_the_audit_log(site: PlayedSite) -> None:
    site.is_full = True
    assert await site.answer(ME, wanted()) == Declined("the disk is full")


@pytest.mark.parametrize(
    ("residency", "kind"),
    [([], Declined), (["DE", "US"], Declined), (["DE", "FR"], StatisticsOffer), (["EU"], StatisticsOffer)],
)
async def test_a_job_gets_statistics_only_if_it_stays_within_the_label(
    site: PlayedSite, residency: list[str], kind: type
) -> None:
    assert isinstance(await site.answer(ME, wanted(is_for_job=True, residency=residency)), kind)


async def test_a_changed_request_and_a_removed_submitter_are_refused(site: PlayedSite) -> None:
    signed = wanted(columns=["age"])
    changed = StatisticsOfferRequest(signed.request.replace("age", "hiv"), signed.author, signed.signature)
    assert "not signed" in (await site.answer(ME, changed)).reason
    site.submitters = [replace(site.submitters[0], is_active=False)]
    assert "not signed" in (await site.answer(ME, signed)).reason
    assert site.reads == 0


async def test_a_publisher_may_ask_only_while_it_may_submit_jobs(site: PlayedSite) -> None:
    publisher = new_publisher("fraud", KEY.public_key().public_bytes_raw(), ("fraud-*",))
    site.submitters = [publisher]
    assert "may not submit" in (await site.answer(ME, wanted())).reason
    site.submitters = [replace(publisher, may_submit_jobs=True, expires_at_s=1)]
    assert "expired" in (await site.answer(ME, wanted())).reason
    site.submitters = [replace(publisher, may_submit_jobs=True)]
    assert isinstance(await site.answer(ME, wanted()), StatisticsOffer)


async def test_a_budget_allows_only_statistics_with_noise_and_only_until_it_is_spent(site: PlayedSite) -> None:
    site.datasets["d"] = replace(site.datasets["d"], privacy=MinimumPrivacy(epsilon_total=1.5))
    assert "ask with atoll dataset describe --epsilon" in (await site.answer(ME, wanted())).reason
    signed = [wanted(columns=[name], epsilon=1.0) for name in "abc"]
    answers = [await site.answer(ME, request) for request in signed]
    assert [type(answer) for answer in answers] == [StatisticsOffer, StatisticsOffer, Declined]
    assert "its budget is 1.5" in answers[2].reason
    assert len(site.entries) == 2
    assert await site.answer(ME, signed[0]) == answers[0], "a repeated call does not pay again"


@pytest.mark.parametrize(
    ("change", "told"),
    [
        (lambda site: setattr(site, "is_full", True), "the disk is full"),
        (lambda site: site.datasets.clear(), "has changed the dataset's settings"),
        (lambda site: site.submitters.clear(), "not signed"),
    ],
)
async def test_sums_stay_here_if_something_forbids_them_after_the_offer(site, change, told) -> None:
    signed = wanted()
    call = CohortTotal(signed.request, [await site.answer(ME, signed)]).wanted
    assert isinstance(await site.answer(ME, call), MaskedSums)
    assert "without a mask, as the only site" in site.entries[-1].subject
    assert "another site" in (await site.answer(bytes([1]) * 32, call)).reason
    change(site)
    assert told in (await site.answer(ME, call)).reason


@pytest.mark.parametrize(
    ("floor", "least"),
    [
        ({"secure_sum": True}, 3),
        ({"secure_sum": True, "sites_min": 5}, 5),
        ({"sites_min": 2}, 2),
        ({"secure_sum": True, "colluders": 2}, 4),
        ({"secure_sum": True, "colluders": 4}, 6),
    ],
)
async def test_a_floor_keeps_the_numbers_out_of_smaller_sums(site: PlayedSite, floor, least) -> None:
    site.datasets["d"] = replace(site.datasets["d"], privacy=MinimumPrivacy(**floor))
    signed = wanted()
    call = CohortTotal(signed.request, [await site.answer(ME, signed)]).wanted
    assert f"only into a sum of {least} different sites" in (await site.answer(ME, call)).reason


async def test_a_signature_opens_one_total_also_after_a_restart(site: PlayedSite) -> None:
    signed = wanted()
    offer = await site.answer(ME, signed)
    assert await site.answer(ME, signed) == offer, "the first reply may have been lost"
    total = CohortTotal(signed.request, [offer])
    while total.wanted is not None:
        total.open((await site.answer(ME, total.wanted)).row)
    assert "served this signed request already" in (await site.answer(ME, signed)).reason
    assert "started after the request" in (await PlayedSite().answer(ME, signed)).reason
    assert site.reads == 1


async def test_a_request_keeps_the_numbers_out_of_smaller_sums_also_without_a_floor(site: PlayedSite) -> None:
    signed = wanted(sites_min=4)
    call = CohortTotal(signed.request, [await site.answer(ME, signed)]).wanted
    assert "only into a sum of 4 different sites" in (await site.answer(ME, call)).reason


async def test_samples_of_a_narrower_residency_give_no_statistics(site, tmp_path):
    write_marks(tmp_path / "labelled", {("DE",)})
    site.datasets["d"] = replace(site.datasets["d"], path=tmp_path / "labelled")
    assert OUTDATED in (await site.answer(ME, wanted())).reason
    assert site.reads == 0


async def test_data_that_cannot_be_read_cost_no_budget(site, monkeypatch):
    site.datasets["d"] = replace(site.datasets["d"], privacy=MinimumPrivacy(epsilon_total=1.05))
    with monkeypatch.context() as patch:
        patch.setattr(statistics_contribution, "read_sums", AsyncMock(return_value=SumsFailed("a cell", "unreadable")))
        assert "unreadable" in (await site.answer(ME, wanted(columns=["a"], epsilon=1.0))).reason
    assert isinstance(await site.answer(ME, wanted(columns=["b"], epsilon=1.0)), StatisticsOffer)
