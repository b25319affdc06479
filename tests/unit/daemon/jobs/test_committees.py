"""Changes of a committee by an operator, and the reasons for refusing them."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest

from agent.daemon.core.state_machine_driver import Driver
from agent.daemon.jobs import committees
from agent.daemon.jobs.committees import AdminCommittees
from agent.drivers.database.audit_log import AuditLog
from agent.foundation.errors import Busy, NotFound, Refused
from agent.foundation.ids import JobId, SiteId
from agent.logic.election.committee_reconfiguration import Voters
from agent.logic.federation.state.events import RecoverRegister, ReplaceMember
from agent.logic.site.site_events_and_effects import JobEventReceived
from agent.wire.catalog_documents import Privacy

NAMES = ("berlin", "paris", "rome", "oslo")
BERLIN, PARIS, ROME, OSLO = SITES = tuple(SiteId(name.encode().ljust(32, b".")) for name in NAMES)
JOB = "digits-00000001"


@pytest.fixture(autouse=True)
def _up_to_date(monkeypatch: pytest.MonkeyPatch) -> None:
    """The stand-in for the job's machine needs no read of the register."""
    monkeypatch.setattr("agent.daemon.jobs.committees.observe", AsyncMock())


@dataclass
class Machine:
    """Stands in for ``JobMachine``."""

    job: Any = field(
        default_factory=lambda: SimpleNamespace(id=JobId(JOB), residency=(), privacy=Privacy(), is_protected=False)
    )
    committee: tuple[SiteId, ...] = (BERLIN, PARIS, ROME)
    value: Any = field(default_factory=lambda: SimpleNamespace(recoveries=0, round=4, epoch=2, parameters=None))
    committee_change: Any = field(
        default_factory=lambda: SimpleNamespace(trouble="paris does not answer", is_transferring=False)
    )
    is_over: bool = False

    @property
    def register(self):
        return SimpleNamespace(voters=lambda: Voters((self.committee,), BERLIN), may_rejoin=True)

    @property
    def holders(self) -> tuple[SiteId, ...]:
        return self.committee


class Roll:
    """In the place of ``identity.known_identities.Roll``."""

    def __init__(self) -> None:
        self.gone: set[SiteId] = set()

    def __iter__(self) -> Any:
        return iter(site for site in SITES[1:] if site not in self.gone)

    def is_gone(self, site: SiteId) -> bool:
        return site in self.gone

    def named(self, name: str) -> tuple[SiteId, ...]:
        return tuple(site for site in self if site == SITES[NAMES.index(name)]) if name in NAMES else ()

    def known(self, site: SiteId) -> Any:
        return SimpleNamespace(claims=SimpleNamespace(name=NAMES[SITES.index(site)]))


class Site:
    """The daemon around the admin operations; ``react`` is what a change comes to."""

    def __init__(self, react: Callable[[Machine, object], None] = lambda *_: None) -> None:
        self.machine, self.identities, self.react = Machine(), Roll(), react
        self.order: list[object] = []
        self.outlaws: set[SiteId] = set()

        site_jobs = SimpleNamespace(
            find=self._find,
            region=lambda _job: None,
            may_hold=lambda _job, site: site not in self.outlaws,
            is_outside=lambda _job, site: site in self.outlaws,
            substitute=lambda _job, members, _gone: next((site for site in SITES if site not in members), None),
        )
        site = SimpleNamespace(
            swim=SimpleNamespace(slowest_link_s=lambda: 0.0),
            me=BERLIN,
            identities=self.identities,
            site_jobs=site_jobs,
            identity=SimpleNamespace(site=BERLIN, claims=SimpleNamespace(name="berlin")),
        )
        driver = SimpleNamespace(site=site, feed=self.feed, watch=lambda _: lambda: None)
        self.barred = AsyncMock(return_value=set())
        audit = cast("AuditLog", SimpleNamespace(write=self.write))
        self.ended_at = AsyncMock(return_value=[])
        self.admin = AdminCommittees(cast("Driver", driver), audit, self.barred, self.ended_at)

    def _find(self, job: str) -> Machine:
        if job != JOB:
            raise NotFound(f"no job {job!r}")
        return self.machine

    def feed(self, event: JobEventReceived) -> None:
        self.order.append(event.event)
        self.react(self.machine, event.event)

    async def write(self, decision: object, _at_ms: int) -> None:
        self.order.append(decision)


def replaced(machine: Machine, event: object) -> None:
    assert isinstance(event, ReplaceMember)
    machine.committee = tuple(event.by if s == event.gone else s for s in machine.committee)


def recovered(machine: Machine, event: object) -> None:
    assert isinstance(event, RecoverRegister)
    machine.committee = event.members
    machine.value = SimpleNamespace(recoveries=1, round=4, epoch=2 + 2**20)


async def test_a_member_is_replaced_by_the_best_site_or_by_the_one_that_is_named() -> None:
    site = Site(replaced)
    assert await site.admin.replace(JOB, "rome", "") == {"committee": ["berlin", "paris", "oslo"]}
    assert site.order == [ReplaceMember(ROME, OSLO)]
    assert await site.admin.replace(JOB, "oslo", "rome") == {"committee": ["berlin", "paris", "rome"]}
    again = await site.admin.replace(JOB, "oslo", "rome")
    assert again == {"committee": ["berlin", "paris", "rome"]}, "a repeated command does nothing"
    assert len(site.order) == 2


@pytest.mark.parametrize(
    ("gone", "by", "reason"), [("oslo", "", "not in the committee"), ("rome", "paris", "in the committee already")]
)
async def test_a_replacement_that_makes_no_sense_is_refused(gone: str, by: str, reason: str) -> None:
    with pytest.raises(Refused, match=reason):
        await Site().admin.replace(JOB, gone, by)


async def test_residency_and_unknown_names_are_told() -> None:
    site = Site()
    site.outlaws = {OSLO}
    with pytest.raises(Refused, match="does not allow its parameters at oslo"):
        await site.admin.replace(JOB, "rome", "oslo")
    with pytest.raises(NotFound, match="no site 'kiel'"):
        await site.admin.replace(JOB, "rome", "kiel")
    with pytest.raises(NotFound, match="no job"):
        await site.admin.replace("other-00000001", "rome", "")


async def test_a_job_that_is_over_or_unclaimed_changes_no_more() -> None:
    site = Site()
    site.machine.value = None
    with pytest.raises(Refused, match="no site runs"):
        await site.admin.replace(JOB, "rome", "oslo")
    site.machine.is_over = True
    with pytest.raises(Refused, match="is over"):
        await site.admin.recover(JOB, ("berlin",))


async def test_a_change_that_takes_long_is_busy_with_its_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(committees, "CHANGE_TIMEOUT_S", 0.0)
    with pytest.raises(Busy) as caught:
        await Site().admin.replace(JOB, "rome", "oslo")
    assert caught.value.why == "paris does not answer"


async def test_a_recovery_is_audited_before_it_happens() -> None:
    site = Site(recovered)
    site.identities.gone = {PARIS, ROME}
    answer = await site.admin.recover(JOB, ("berlin",))
    assert answer == {"committee": ["berlin"], "epoch": 2 + 2**20, "round": 4}
    decision, event = site.order
    assert event == RecoverRegister((BERLIN,), (BERLIN,))
    assert "lost: paris, rome" in decision.detail  # type: ignore[attr-defined]


async def test_a_recovery_of_a_job_with_secure_sums_warns_of_a_second_sum() -> None:
    site = Site(recovered)
    site.identities.gone, site.machine.job.privacy = {PARIS, ROME}, Privacy(secure_sum=True)
    answer = await site.admin.recover(JOB, ("berlin",))
    assert "it fails, because a second sum" in answer["warning"]


async def test_a_recovery_needs_a_lost_majority_all_of_it_revoked() -> None:
    site = Site()
    with pytest.raises(Refused, match="paris, rome of the committee could come back"):
        await site.admin.recover(JOB, ("berlin",))
    site.identities.gone = {ROME}
    with pytest.raises(Refused, match="paris of the committee could come back"):
        await site.admin.recover(JOB, ("berlin",))
    with pytest.raises(Refused, match="a majority of the committee is left"):
        await site.admin.recover(JOB, ("berlin", "paris", "oslo"))
    with pytest.raises(Refused, match="named twice"):
        await site.admin.recover(JOB, ("berlin", "oslo", "oslo"))
    assert site.order == []


@pytest.mark.parametrize("committee", [(BERLIN,), (BERLIN, PARIS, ROME)])
async def test_replace_advises_recover_and_recover_works_if_the_members_were_restored(committee) -> None:
    site = Site(recovered)
    site.machine.committee, site.barred.return_value = committee, set(committee)
    with pytest.raises(Refused, match="can no longer vote") as refusal:
        await site.admin.replace(JOB, "berlin", "")
    assert "job recover" in refusal.value.mend
    assert (await site.admin.recover(JOB, ("berlin",)))["committee"] == ["berlin"]


async def test_only_the_restored_member_itself_recovers_a_committee_of_one() -> None:
    site = Site(recovered)
    site.machine.committee, site.barred.return_value = (PARIS,), {PARIS}
    with pytest.raises(Refused, match="paris cannot vote"):
        await site.admin.recover(JOB, ("berlin",))


async def test_a_job_that_has_ended_at_another_site_is_not_taken_over():
    site = Site(recovered)
    site.identities.gone, site.ended_at.return_value = {PARIS, ROME}, ["oslo"]
    with pytest.raises(Refused, match="is over") as refusal:
        await site.admin.recover(JOB, ("berlin",))
    assert "oslo knows its end" in refusal.value.why
    assert site.order == []


async def test_a_recovery_that_finds_the_end_says_so():
    site = Site(lambda machine, _: setattr(machine, "is_over", True))
    site.identities.gone = {PARIS, ROME}
    with pytest.raises(Refused, match="is over"):
        await site.admin.recover(JOB, ("berlin",))


async def test_a_change_is_awaited_while_its_parameters_travel(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(committees, "CHANGE_TIMEOUT_S", 0.001)
    site = Site()
    site.machine.committee_change.is_transferring = True
    replacing = asyncio.create_task(site.admin.replace(JOB, "rome", "oslo"))
    await asyncio.sleep(0.1)
    assert not replacing.done()
    site.machine.committee_change.is_transferring = False
    with pytest.raises(Busy):
        await replacing
