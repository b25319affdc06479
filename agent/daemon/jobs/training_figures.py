"""Puts the figures of ``agent.logic.federation.training_pace`` into answers, and reads the rounds that they need."""

import asyncio
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict
from statistics import median

from agent.drivers.blobs.blob_store import BlobStore
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest, SiteId
from agent.logic.federation.job_state_machine import JobMachine
from agent.logic.federation.planning.waiting_hint import hint_on_waiting
from agent.logic.federation.state.job_register_transitions import Contributions, blob_digest
from agent.logic.federation.training_pace import (
    Pace,
    RoundWork,
    SitePace,
    lengths_s,
    measure,
    read_work,
    recent_rounds,
    recent_work,
)
from agent.wire.answers.jobs import Curves, JobCurves, Rates, RoundFigures, RoundRow, SiteFigures, TimeShares, Training
from agent.wire.membership_records import SiteRecord
from agent.wire.messagepack_codec import unpack

UPDATES_KEPT = 50_000
"""About 20 MB: the curves of a job of 200 sites, which are made again after each round."""
POINTS_MAX = 200
"""More than a curve on a screen can show."""
POINTS_MIN = 10


class TrainingFigures:
    """The training figures of the jobs that one site knows."""

    def __init__(
        self, blobs: BlobStore, name: Callable[[SiteId], str], record: Callable[[SiteId], SiteRecord | None]
    ) -> None:
        """``name`` returns a site's name, and ``record`` its record if it is a member."""
        self._blobs, self._name, self._record = blobs, name, record
        self._kept: OrderedDict[Digest, RoundWork] = OrderedDict()
        self._updates_kept = 0
        self._last_curves: tuple[object, JobCurves] | None = None
        """With what they were made from, since a page asks every second."""

    def of_running_job(self, machine: JobMachine, region: JobMachine | None) -> Training | None:
        """As ``of_job``, without reading the disk; None for a job that is over."""
        return self._training(machine, recent_work(machine.history), recent_work(region.history) if region else [])

    async def of_job(self, machine: JobMachine, region: JobMachine | None) -> Training | None:
        """Return the figures of the job's last rounds; None if this site knows no round.

        ``region``: the machine of this site's region, whose sites are listed too.
        """
        of_region = await self._read(region, recent_rounds(region.history)) if region else []
        return self._training(machine, await self._read(machine, recent_rounds(machine.history)), of_region)

    async def measure_training_s(self, machine: JobMachine) -> float | None:
        """Return for how long the slowest site has trained in a typical one of the last rounds; None if not known."""
        rounds = await self._read(machine, recent_rounds(machine.history))
        seconds = ([update.seconds for update in work.updates if update.seconds is not None] for work in rounds)
        slowest = [max(of_round) for of_round in seconds if of_round]
        return median(slowest) if slowest else None

    async def add_to_rounds(self, machine: JobMachine, rows: Sequence[RoundRow]) -> None:
        """Give each row the figures of its round."""
        figures = await asyncio.to_thread(self._by_round, await self._read(machine, [row.round for row in rows]))
        for row in rows:
            row.training = figures.get(row.round)

    async def curves(self, machine: JobMachine) -> JobCurves:
        """Return the figures of rounds that are spread over the whole job, with the first and the last."""
        known, final = machine.history.rounds, machine.value.final if machine.value else None
        last = max(known, default=0)
        state = (known[last].contributions if known else None, len(known), final)
        if self._last_curves is not None and self._last_curves[0] == state:
            return self._last_curves[1]
        sites = max((len(work.updates) for work in await self._read(machine, [last])), default=0)
        points = max(POINTS_MIN, min(POINTS_MAX, UPDATES_KEPT // 2 // max(1, sites)))
        stride = 1
        while last > stride * points:
            stride *= 2  # so that the rounds which were read before are still among them
        rounds = await self._read(machine, sorted({1, *range(stride, last, stride), last}))
        curves = await asyncio.to_thread(self._curves, rounds)
        if final is not None and (loss := dict(final.all_metrics).get("loss")) is not None:
            curves.held_out_loss.append([final.round, loss])
        self._last_curves = state, curves
        return curves

    def _curves(self, rounds: Sequence[RoundWork]) -> JobCurves:
        figures = self._by_round(rounds)
        by_name = [{site.name: site for site in of_round.sites} for of_round in figures.values()]
        names = sorted({name for sites in by_name for name in sites})
        return JobCurves(
            rounds=[*figures],
            whole=_lines("all sites", [*figures.values()]),
            sites=[_lines(name, [sites.get(name) for sites in by_name]) for name in names],
            held_out_loss=[[work.round - 1, work.held_out_loss] for work in rounds if work.held_out_loss is not None],
        )

    def _by_round(self, rounds: Sequence[RoundWork]) -> dict[int, RoundFigures]:
        took_s = lengths_s(rounds)
        return {work.round: self._figures(measure([work], took_s), work) for work in rounds}

    def _training(self, machine: JobMachine, rounds: list[RoundWork], of_region: list[RoundWork]) -> Training | None:
        if not rounds:
            return None
        pace, in_region = measure(rounds, lengths_s(rounds)), measure(of_region, lengths_s(of_region))
        training = Training.merge(self._figures(pace, rounds[-1]))
        training.sites = [*self._sites_with_time_shares(pace.sites), *self._sites_with_time_shares(in_region.sites)]
        waiting = in_region if of_region else pace
        records = [record for site in waiting.sites if (record := self._record(site.site)) is not None]
        training.hint = hint_on_waiting(machine.job, waiting, records)
        final = machine.value.final if machine.value else None
        training.held_out_loss = dict(final.all_metrics).get("loss") if final else rounds[-1].held_out_loss
        return training

    def _figures(self, pace: Pace, last: RoundWork) -> RoundFigures:
        return RoundFigures(
            train_loss=pace.train_loss,
            unit=pace.unit,
            per_s=pace.per_s,
            training_share=pace.training_share,
            round_s=pace.round_s,
            step=last.step,
            epochs_done=last.passes,
            sites=[*map(self._site, sorted(pace.sites, key=self._name_of))],
        )

    def _sites_with_time_shares(self, sites: Iterable[SitePace]) -> Iterator[SiteFigures]:
        """Single rounds go without them, because an answer may have thousands of rounds."""
        for site in sorted(sites, key=self._name_of):
            row = self._site(site)
            row.time_shares = TimeShares(**asdict(site.time_shares)) if site.time_shares else None
            yield row

    def _site(self, site: SitePace) -> SiteFigures:
        return SiteFigures(
            name=self._name_of(site),
            train_loss=site.train_loss,
            unit=site.unit,
            per_s=site.per_s,
            training_share=site.training_share,
        )

    def _name_of(self, site: SitePace) -> str:
        return f"region {site.region}" if site.region else self._name(site.site)

    async def _read(self, machine: JobMachine, numbers: Iterable[int]) -> list[RoundWork]:
        """Return those of the rounds whose records are here and intact."""
        known = machine.history.rounds
        digests = [known[number].contributions for number in numbers if number in known]
        found = {digest: self._kept[digest] for digest in digests if digest in self._kept}
        if missing := [digest for digest in digests if digest not in found]:
            found |= await asyncio.to_thread(self._read_files, missing)
        for digest, work in found.items():
            self._keep(digest, work)
        return [found[digest] for digest in digests if digest in found]

    def _read_files(self, digests: Iterable[Digest]) -> dict[Digest, RoundWork]:
        found = {}
        for digest in digests:
            try:
                data = self._blobs.path(digest).read_bytes()
                if blob_digest(data) == digest:
                    found[digest] = read_work(unpack(Contributions, data))
            except (AtollError, OSError):
                continue  # such as after a restore, which brings back the rows only; the figures are unknown
        return found

    def _keep(self, digest: Digest, work: RoundWork) -> None:
        if digest not in self._kept:
            self._kept[digest] = work
            self._updates_kept += 1 + len(work.updates)
        self._kept.move_to_end(digest)
        while self._updates_kept > UPDATES_KEPT:
            self._updates_kept -= 1 + len(self._kept.popitem(last=False)[1].updates)


def _lines(name: str, points: Sequence[Rates | None]) -> Curves:
    return Curves(
        name=name,
        train_loss=[_rounded(point.train_loss if point else None) for point in points],
        per_s=[_rounded(point.per_s if point else None) for point in points],
        training_share=[_rounded(point.training_share if point else None) for point in points],
    )


def _rounded(value: float | None) -> float | None:
    """Further digits would triple the size of the answer."""
    return None if value is None else float(f"{value:.5g}")
