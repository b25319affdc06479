"""An aggregator that tries to open more than one sum of a round."""

from collections import deque
from itertools import count
from typing import Any

from agent.features.privacy.logic.rounds.sum_contribution import terms_of
from agent.features.privacy.logic.secure_sums.agreement import SumMember, signers
from agent.foundation.ids import BOOT_EPOCH_JUMP, JobId, SiteId
from agent.logic.federation.state import events as job_events
from agent.logic.federation.state.sum_memory import SUM_KEY, OwnVector, SumMemory
from agent.simulation.job_site import JOB, FleetAccess, JobSite
from agent.simulation.job_site_effects import SimulatedContext
from agent.wire.secure_sum_messages import (
    MaskedVector,
    MaskRequest,
    SharesReleased,
    SharesRequest,
    SignatureRequest,
    SumCall,
    SumCohort,
    SurvivorsSigned,
)

_WAITS_FOR: dict[str, type[SignatureRequest | SharesReleased]] = {
    "cohort": SignatureRequest,
    "split": SignatureRequest,
    "few": SignatureRequest,
    "restart": SharesReleased,
    "backup": SharesReleased,
}
SIGNATURES_KEPT = 256
ANSWER_S = 0.3
"""Time that a liar gives the sites."""


class MaliciousAggregator:
    """Calls sites in the aggregator's name beside the aggregator itself, once for each cohort.

    It sees every message, and has the key of one site of the cohort, which signs anything.
    """

    def __init__(self, fleet: FleetAccess) -> None:
        self._fleet = fleet
        self._signatures: deque[SurvivorsSigned] = deque(maxlen=SIGNATURES_KEPT)
        self._lied: set[SumCohort] = set()
        self._last: tuple[JobSite, SignatureRequest | SharesRequest] | None = None
        self._backups: dict[int, Any] = {}
        self._calls = count(-1, -1)

    def hear(self, site: JobSite, message: object) -> None:
        """Lie if ``site`` sends what the scenario's lie waits for."""
        lie, network = self._fleet.scenario.lie, self._fleet.network
        if isinstance(message, SurvivorsSigned):
            self._signatures.append(message)
        elif isinstance(message, MaskedVector) and lie == "backup":
            self._backups[site.index] = site.disk["meta"][SUM_KEY + JOB,]
        elif isinstance(message, SignatureRequest | SharesRequest):
            self._last = site, message
        if lie and self._last is not None and isinstance(message, _WAITS_FOR[lie]):
            colluder, call = self._last
            if call.cohort not in self._lied:
                self._lied.add(call.cohort)
                network.call_at(network.now, self._lie, colluder, call)

    def _lie(self, colluder: JobSite, call: SignatureRequest | SharesRequest) -> None:
        fleet, cohort, lie = self._fleet, call.cohort, self._fleet.scenario.lie
        others = [fleet.sites[fleet.index[site_id]] for site_id in cohort.sites if site_id != colluder.id]
        # The honest machine would end the round before the lie is told.
        fleet.network.pause(colluder.index, fleet.network.now + 3 * ANSWER_S)
        for site in others:
            site.blobs.add(call.tally)
            if lie in ("cohort", "restart", "backup"):
                self._restart(site, from_backup=lie == "backup")
        if lie == "cohort":
            smaller = terms_of(fleet.job).cohort(cohort.round, cohort.base, cohort.keys[1:])
            self._call(others, MaskRequest(call.job, smaller))
        elif lie == "split":
            fleet.rng.shuffle(others)
            self._open(colluder, others[::2], call, call.survivors[:-1])
            self._open(colluder, others[1::2], call, call.survivors)
        else:
            self._open(colluder, others, call, call.survivors[: 2 if lie == "few" else -1])

    def _open(
        self,
        colluder: JobSite,
        sites: list[JobSite],
        call: SignatureRequest | SharesRequest,
        survivors: tuple[SiteId, ...],
    ) -> None:
        """Ask ``sites`` to sign these survivors, and then for their shares."""
        fleet, cohort = self._fleet, call.cohort
        context = SimulatedContext(fleet, colluder)
        self._call(sites, SignatureRequest(call.job, cohort, survivors, call.tally))
        for own in (key for key in cohort.keys if key.site == colluder.id):
            memory = SumMemory(OwnVector(cohort.round, cohort.base, own.key, own.weight))
            member = SumMember(colluder.id, context, terms_of(fleet.job), memory)
            if isinstance(signed := member.sign(cohort, survivors), SurvivorsSigned):
                self._signatures.append(signed)

        def ask_for_shares() -> None:
            good = tuple(
                signature for signature in self._signatures if signers(context, cohort, survivors, (signature,))
            )
            self._call(sites, SharesRequest(call.job, cohort, survivors, call.tally, good))

        fleet.network.call_at(fleet.network.now + ANSWER_S, ask_for_shares)

    def _restart(self, site: JobSite, *, from_backup: bool) -> None:
        self._fleet.crash(site)
        # A member of the committee would be missed there, as a restored site does not vote.
        if from_backup and site.index in self._backups and site.id not in self._fleet.job.committee:
            site.disk["meta"][SUM_KEY + JOB,] = self._backups[site.index]
            site.barred_because = "it was restored"
            site.boot_epoch += BOOT_EPOCH_JUMP
        self._fleet.start(site)

    def _call(self, sites: list[JobSite], call: SumCall) -> None:
        for site in sites:
            value = None if site.machine is None else site.machine.value
            if value is not None and not self._fleet.network.paused_until(site.index):
                called = job_events.Called(next(self._calls), value.aggregator, call)
                self._fleet.feed(site, called, JobId(call.job))
