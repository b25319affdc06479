"""What people are told of the ledgers, also when other sites answer nonsense or not at all."""

import json
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from agent.config.sections.datasets import DatasetSection
from agent.drivers.database.store import Store
from agent.features.privacy.cli.privacy_tables import LedgerTables
from agent.features.privacy.daemon import privacy_report
from agent.features.privacy.daemon.privacy_report import ASKED_MAX, AdminPrivacy
from agent.features.privacy.logic.budget import ledger as ledger_module
from agent.features.privacy.logic.budget.ledger import OverBudget
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import Unreachable
from agent.logic.training.minimum_privacy import MinimumPrivacy
from agent.wire.catalog_documents import NO_PRIVACY, Privacy
from tests.unit.daemon.played_ledgers import played_ledgers
from tests.unit.features.privacy.daemon.test_privacy_ledgers import DATASETS, attempt, job, run, spent

NAMES = ["odd", "silent", *(f"shop-{at}" for at in range(100)), "clinic"]


class Fleet:
    """This site and the clinic have the same ledger; shops have no data."""

    def __init__(self) -> None:
        self.datasets, self.asked = dict(DATASETS), []
        self.ledgers = played_ledgers(self.datasets)
        members = {name: SimpleNamespace(site=name, state="alive") for name in NAMES}
        site = SimpleNamespace(
            me="here",
            identities=SimpleNamespace(is_gone=lambda site: site in (b"revoked", b"clinic")),
            swim=SimpleNamespace(members=lambda: members),
            site_jobs=SimpleNamespace(may_hold=lambda *_: True),
        )
        self.privacy = AdminPrivacy(site, self.ledgers, self, None)

    def list_offline(self):
        return ["stopped"]

    async def ask(self, name, _, arguments) -> dict:
        self.asked.append(name)
        if name == "silent":
            raise Unreachable("it does not answer")
        if name in ("here", "clinic"):
            return await self.privacy.answer(arguments, "")
        return {"room": "\x1b[2J", "epsilon_total": 3, "spent": [1]} if name == "odd" else {}


@pytest.fixture
async def store(tmp_path):
    opened = await Store.open(tmp_path / "atoll.db")
    yield opened
    await opened.close()


@pytest.fixture
def fleet(monkeypatch: pytest.MonkeyPatch) -> Fleet:
    monkeypatch.setattr(privacy_report, "name_of", lambda _, site: os.fsdecode(site))
    return Fleet()


async def test_a_job_shows_the_sites_of_its_last_round_and_asks_them_once(
    fleet: Fleet, store, capsys: pytest.CaptureFixture[str]
) -> None:
    await run(fleet.ledgers, job("a"))
    last = SimpleNamespace(entries=[SimpleNamespace(site="clinic")])
    machine = SimpleNamespace(
        job=job("a"), value=SimpleNamespace(round=2, state="finished"), history=SimpleNamespace(content=lambda _: last)
    )
    shown = await fleet.privacy.of_job(machine, store)
    assert await fleet.privacy.of_job(machine, store) == shown
    assert len(fleet.asked) == ASKED_MAX
    assert [site["name"] for site in shown["sites"]] == ["clinic", "here", "odd"]
    LedgerTables().print_accounts_of_job(shown)
    text = capsys.readouterr().out
    assert text.count("3.00 of 5 spent") == 2
    assert "\x1b" not in text


async def test_a_job_names_every_site_whose_ledger_is_missing(fleet, store, capsys):
    machine = SimpleNamespace(job=job("a"), value=None, history=SimpleNamespace(content=lambda _: None))
    shown = await fleet.privacy.of_job(machine, store)
    LedgerTables().print_accounts_of_job(shown)
    assert "no ledger from silent: it does not answer" in capsys.readouterr().out
    assert [(group["reason"], group["sites"]) for group in shown["unanswered"]] == [
        ("silent", ["silent"]),
        ("silent", ["stopped"]),
        ("not_asked", sorted(set(NAMES) - set(fleet.asked))),
    ]


async def test_an_author_is_warned_of_unknown_budgets_only_if_there_are_some(fleet):
    assert "the budget at silent is not known" in await fleet.privacy.warning(job("a", 5.0))
    fleet.list_offline = list
    fleet.privacy._site.site_jobs.may_hold = lambda _, site: site == "clinic"
    assert await fleet.privacy.warning(job("a", 5.0)) == ""


async def test_an_author_is_warned_by_what_the_job_costs_a_record(fleet: Fleet) -> None:
    assert "may lack" not in await fleet.privacy.warning(job("a", 5.0))
    told = await fleet.privacy.warning(job("a", 3.0, "site"))
    assert "epsilon 6.66, and dataset 'd' may lack the budget at here (room for about 5.00)" in told


async def test_a_budget_that_was_set_later_is_told_not_to_cover_plain_updates(
    fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    fleet.datasets["d"] = DatasetSection(DATASETS["d"].path)
    await attempt(fleet.ledgers, replace(job("a"), privacy=NO_PRIVACY))
    fleet.datasets |= DATASETS
    LedgerTables().print_ledgers(fleet.privacy.ledgers())
    text = capsys.readouterr().out
    assert "epsilon 0.00 of 5 spent" in text
    assert "NOT COVERED" in text


@pytest.mark.parametrize("unit", ["record", "shard", "site"])
@pytest.mark.parametrize("delta", [1e-7, 1e-5, 0.01])
async def test_the_proposed_total_covers_lost_jobs_whatever_their_delta(
    unit: str, delta: float, capsys: pytest.CaptureFixture[str]
) -> None:
    lost = [replace(job(name), privacy=Privacy(epsilon=3.0, delta=delta, unit=unit)) for name in "ab"]
    datasets = {"d": DatasetSection(DATASETS["d"].path)}
    true, restored = played_ledgers(datasets), played_ledgers(datasets, open_jobs=lost)
    for lost_job in lost:
        await run(true, lost_job)
    restored._jobs.barred_because = "restored"
    (shown,) = AdminPrivacy(None, restored, None, None).ledgers()
    assert spent(true) <= shown["spent_max"] < 4 * spent(true)
    LedgerTables().print_ledgers([shown])
    assert f"at most epsilon {shown['spent_max']:.2f}" in capsys.readouterr().out


async def test_a_job_of_which_only_the_last_evaluation_may_be_lost_is_named() -> None:
    ledgers = played_ledgers(DATASETS, open_jobs=[one := job("a")])
    for _ in range(one.rounds):
        await attempt(ledgers, one)
    ledgers._jobs.barred_because = "restored"
    assert AdminPrivacy(None, ledgers, None, None).ledgers()[0]["unknown_jobs"]


def grouped(name, column):
    return replace(job(name), privacy=Privacy(epsilon=1.0, unit="shard", group_column=column))


def units(fleet):
    (shown,) = fleet.privacy.ledgers()
    return shown["spent_unit"], [account["unit"] for account in shown["accounts"]]


async def test_only_charges_by_the_sites_own_column_are_shown_as_protecting_a_person(fleet, capsys):
    await attempt(fleet.ledgers, grouped("a", "Patient"))
    assert units(fleet) == ("record", ["record"])
    fleet.datasets["d"] = replace(DATASETS["d"], person="patient")
    await attempt(fleet.ledgers, job("b", 1.0, "site"))
    assert units(fleet) == ("person", ["person", "person"])
    fleet.datasets["d"] = replace(DATASETS["d"], person="household")
    assert units(fleet) == ("record", ["record", "person"])
    LedgerTables().print_ledgers(fleet.privacy.ledgers())
    assert "NOT FOR A PERSON" in capsys.readouterr().out


async def test_a_budget_that_becomes_one_for_persons_keeps_earlier_charges_as_those_of_rows(fleet, monkeypatch):
    await attempt(fleet.ledgers, grouped("a", ""))
    fleet.datasets["d"] = replace(DATASETS["d"], person="id", privacy=MinimumPrivacy(epsilon_total=5.0, unit="person"))
    with pytest.raises(OverBudget, match="protects only rows"):
        await attempt(fleet.ledgers, grouped("a", ""))
    monkeypatch.setattr(ledger_module, "ACCOUNTS_MAX", 1)
    for name in "bc":
        await fleet.ledgers._change("d", lambda ledger, name=name: [ledger.close(grouped(name, "id"))])
    await fleet.ledgers.confirm("d", 2.0)
    await fleet.ledgers.confirm("d", 3.0, is_for_person=True)
    (shown,) = fleet.privacy.ledgers()
    assert (shown["spent_unit"], shown["budget_unit"]) == ("record", "person")
    assert {account["name"]: account["unit"] for account in shown["accounts"]} == {
        "(earlier jobs)": "record",
        "(earlier jobs) by id": "person",
        "(operator's correction)": "record",
        "(operator's correction) by id": "person",
    }


async def test_a_job_names_senders_of_earlier_rounds_that_are_no_members_any_more(fleet, store):
    counted = json.dumps([{"site": site.hex(), "loss": float("nan")} for site in (b"revoked", b"clinic", b"forgotten")])
    digests = dict.fromkeys(("aggregator", "parameters", "contributions"), bytes(32))
    row = {"job": job("a").id, "round": 1, "epoch": 1, "committed_at": 1.0, "counted": counted, **digests}
    await store.commit([Put("rounds", row)])
    machine = SimpleNamespace(job=job("a"), value=None, history=SimpleNamespace(content=lambda _: None))
    shown = await fleet.privacy.of_job(machine, store)
    missing = {group["why"]: group["sites"] for group in shown["unanswered"]}
    assert shown["former_sites"] == ["clinic (636c696e)", "revoked (7265766f)"]
    assert missing["it is offline"] == ["forgotten", "stopped"]
    assert "it was revoked or retired" not in missing, "the report would stay incomplete for ever"
