"""Carries out the effects of secure sums: finds their blobs, has each step done, and stores its results."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import assert_never

from agent.daemon.core.sum_effects import Step, SumEffects
from agent.drivers.blobs.blob_store import BlobStore
from agent.drivers.training.processes import Trainers, TrainingResult
from agent.features.privacy.drivers.secure_sums import SecureSums
from agent.features.privacy.drivers.sum_secrets import SumSecrets
from agent.foundation.errors import AtollError
from agent.foundation.ids import Digest
from agent.logic.bundles.error_summary import cause_of, summary_of
from agent.logic.federation.state import events as job
from agent.logic.training.trainer_messages import UpdatesRejected
from agent.logic.training.update_ranges import cut, parts_of
from agent.wire.data_report import DataReport
from agent.wire.secure_sum_messages import MaskedVector

_log = logging.getLogger("atoll.jobs")


class SecureSumEffects(SumEffects):
    """The part of ``EffectRunner`` for jobs with secure sums."""

    def __init__(
        self,
        trainers: Trainers,
        blobs: BlobStore,
        verified: Callable[[Digest], Awaitable[Path]],
        stored: Callable[..., None],
    ) -> None:
        """See ``SumEffects``."""
        super().__init__(trainers, blobs, verified, stored)
        self._sums = SecureSums(
            trainers.gate, trainers.aggregation, SumSecrets(trainers.locate_folder), trainers.make_folder
        )

    async def kept_update(self, effect: job.Train, trained: TrainingResult, report: DataReport | None) -> job.Trained:
        """Store the update and its metrics as a secret, outside the blob store; the job's machine gets only a key."""
        # A job that only evaluates sums no parameters, and its aggregator refuses any.
        update = None if effect.job.evaluate_only else trained.update
        key = await asyncio.to_thread(
            self._sums.secrets.keep, effect.job, effect.round, effect.base, trained.metrics, trained.counts, update
        )
        timing = tuple(metric for metric in trained.metrics if metric[0] == "train_s")
        return job.Trained(effect.round, effect.base, effect.base, trained.samples, timing, data=report, key=key)

    async def kept_metrics(self, effect: job.Evaluate, found: job.Evaluated) -> job.Evaluated:
        """As ``kept_update``, for an evaluation; without metrics there is no key."""
        if not found.metrics and found.counts is None:
            return found
        key = await asyncio.to_thread(
            self._sums.secrets.keep, effect.job, effect.round, effect.parameters, found.metrics, found.counts, None
        )
        return replace(found, metrics=(), counts=None, key=key)

    async def forget(self, effect: job.ForgetSecrets) -> None:
        """Delete the secrets of rounds that are over."""
        try:
            await asyncio.to_thread(self._sums.secrets.forget, effect.job.id, effect.until)
        except (AtollError, OSError) as error:
            _log.warning("job %s: the keys of a secure aggregation were not deleted: %s", effect.job.id, error)

    async def result(self, effect: Step) -> job.JobEvent:
        """Return the event in which ``effect`` ends. Feed it without an ``await``, as after ``stored``."""
        try:
            with ExitStack() as files:
                event, blobs = await self._done(effect, files)
            self._stored(*blobs)
        except (AtollError, OSError) as error:
            _log.warning("job %s: %s failed: %s", effect.job.id, type(effect).__name__, error)
            rejected = error.rejected if isinstance(error, UpdatesRejected) else ()
            given = _added_blobs(effect)
            culprits = tuple(given[index] for index, _ in rejected if given)
            return job.WorkFailed(effect.token, summary_of(error), culprits, cause_of(error), str(error))
        return event

    async def _done(self, effect: Step, files: ExitStack) -> tuple[job.JobEvent, Sequence[Digest]]:
        """Return the event and the new blobs; temporary files are deleted when ``files`` is left."""
        sums, the_job = self._sums, effect.job
        match effect:
            case job.Mask():
                return await self._mask(effect, files)
            case job.Unmask():
                return await self._unmask(effect, files)
            case job.OpenShares():
                tally = await self._verified(effect.tally)
                shares = await sums.open_shares(the_job, effect.cohort, effect.key, effect.survivors, tally)
                return job.SharesOpened(effect.token, shares), ()
            case job.AddEnvelopes():
                paths = [(site, await self._verified(envelope)) for site, envelope in effect.envelopes]
                digest = await self._blobs.put_bytes(await sums.add_envelopes(effect.cohort, paths))
            case job.AddMasked():
                parts = [await self._verified(part) for part in effect.parts]
                digest = await self._put(await sums.add_words(the_job, effect.round, parts), files)
            case job.JoinMasked():
                ranges = [await self._verified(blob) for blob in effect.ranges]
                digest = await self._put(await sums.join(the_job, effect.round, ranges), files)
            case _:
                assert_never(effect)
        return job.WorkDone(effect.token, digest, self._blobs.size(digest)), (digest,)

    async def _mask(self, effect: job.Mask, files: ExitStack) -> tuple[job.Masked, list[Digest]]:
        base = Digest(effect.cohort.base)
        path = await self._verified(base) if self._blobs.is_held(base) else None
        made = await self._sums.mask(effect.job, effect.cohort, effect.key, path)
        parts = []
        if made.words is not None:
            files.callback(made.words.unlink, missing_ok=True)
            ranges = cut(made.words.stat().st_size, parts_of(effect.job))
            parts = [await self._blobs.put_file(made.words, chunks) for chunks in ranges]
        envelope = await self._blobs.put_bytes(made.envelope)
        return job.Masked(effect.token, MaskedVector(envelope, tuple(parts))), [envelope, *parts]

    async def _unmask(self, effect: job.Unmask, files: ExitStack) -> tuple[job.Unmasked, list[Digest]]:
        base = None if effect.masked is None else Digest(effect.cohort.base)
        words, start, before = [
            None if blob is None else await self._verified(blob)
            for blob in (effect.masked, base, effect.carried if base else None)
        ]
        opened = await self._sums.unmask(
            effect.job,
            effect.cohort,
            effect.survivors,
            await self._verified(effect.tally),
            effect.shares,
            words,
            start,
            before,
        )
        event = job.Unmasked(effect.token, None, metrics=opened.metrics, counts=opened.counts)
        if (mean := opened.mean) is None:
            return event, []
        if mean.carried is not None:
            files.callback(mean.carried.unlink, missing_ok=True)
        parameters = await self._put(mean.parameters, files)
        carried = None if mean.carried is None else await self._blobs.put_file(mean.carried)
        size = self._blobs.size(parameters)
        event = replace(event, parameters=parameters, bytes=size, carried=carried)
        return event, [parameters, *([carried] if carried else [])]

    async def _put(self, path: Path, files: ExitStack) -> Digest:
        files.callback(path.unlink, missing_ok=True)
        return await self._blobs.put_file(path)


def _added_blobs(effect: Step) -> Sequence[Digest]:
    """The blobs that a step adds up, of which some may be rejected."""
    if isinstance(effect, job.AddEnvelopes):
        return [digest for _, digest in effect.envelopes]
    return effect.parts if isinstance(effect, job.AddMasked) else ()
