"""Computes a round's parameters at this site, in a job with ``result_bits``, instead of fetching them.

The register names the parameters and the outer optimizer's state by their digests, as in any job, and the other parts
of the machine ask for them with ``FetchBlob``. ``SmallResults`` takes those effects over. It fetches the round's
quantized mean change and applies it to the blobs of the round before. The new blobs then arrive as if they had been
fetched, and only if every bit is right do they have the digests that were asked for.

A site that was away applies several results in a row. One that has no blobs to start from fetches a *snapshot*: those
of every eighth round, which the committee keeps for longer. If that keeps failing, the blobs are fetched in full.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import Final

from agent.foundation.backoff import Backoff
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobContext, JobEnv
from agent.logic.federation.state.events import ApplyResult, FetchBlob, ForgetBlob, JobEffect, Label, WorkDone
from agent.logic.federation.state.history import RoundHistory
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.wire.round_results import ResultRange, RoundResult

SNAPSHOT_EVERY: Final = 8
"""Rounds. So many results of 4 bits are as large as the parameters."""
RESULTS_KEPT: Final = 2 * SNAPSHOT_EVERY
"""Rounds whose results and snapshots the committee keeps, so that a site has eight rounds to fetch a snapshot."""
RECENT_ROUNDS: Final = 2
"""Rounds whose results every site keeps, as it does their parameters."""
FETCHES_MAX: Final = 8
"""Fetches at a time: enough to keep a link busy, few enough not to overload it."""
TRIES_MAX: Final = 3
"""Fetches of a range or of a round's record before the site does without it. The first often fails: a site that has
just started knows no sources yet."""
RETRY: Final = Backoff(first_s=2.0)
DIFFERS: Final = (
    "this site has computed other parameters for round {} than the aggregator, and fetches them in full;"
    " if that recurs, check this machine's memory and processor, or the aggregator's if all sites say so"
)

Chain = tuple[RoundResult, ...]
"""Results to apply, in order."""


class SmallResults:
    """The results of one job at one site. Events only change its state; ``go_on`` emits all effects."""

    def __init__(
        self,
        env: JobEnv,
        history: RoundHistory,
        sources: Callable[[], tuple[SiteId, ...]],
        is_member: Callable[[], bool],
        warn: Callable[[str], None],
    ) -> None:
        """``is_member`` returns whether this site is in the committee. ``warn`` takes a text for its operator."""
        self._job, self._me, self._outbox, self._context = env
        self._history, self._sources, self._is_member, self._warn = history, sources, is_member, warn
        self._value: JobValue | None = None
        self._is_over = self._has_changed = False
        self._committed: dict[int, RoundResult] = {}
        self._proposed: RoundResult | None = None
        """What the aggregator is about to commit."""
        self._wanted: dict[Digest, FetchBlob] = {}
        """The effects that were taken over."""
        self._chain: Chain = ()
        self._fetching: dict[Digest, bool] = {}
        """For each running fetch, whether it has all sources or only the site that has made the range."""
        self._not_at_owner: set[Digest] = set()
        self._failures: Counter[Digest] = Counter()
        """Failed fetches from all sources."""
        self._retry_at: dict[Digest, float] = {}
        self._failed_rounds: set[int] = set()
        self._keeps_put_off = 0
        self._applying: tuple[int, RoundResult] | None = None
        """The running ``ApplyResult``, with its token."""
        self._computed: RoundResult | None = None
        """The result that was applied last, with the digests that this site has got."""
        self.kept: set[Digest] = set()
        """The blobs that have to stay here."""

    # --- news ------------------------------------------------------------------------------------
    def restore(self, value: JobValue, contents: Iterable[Contributions]) -> None:
        """Continue from this site's database, and keep at once what the last process has kept."""
        self.moved(value)
        for content in contents:
            self.committed(content)
        self._keep(set(self._needed_blobs()))

    def moved(self, value: JobValue) -> None:
        """The register holds ``value``."""
        self._value, self._has_changed, self._keeps_put_off = value, True, 0
        if (proposed := self._proposed) is not None and proposed.parameters == value.parameters:
            self._committed.setdefault(proposed.round, proposed)
        self._committed = {
            number: result for number, result in self._committed.items() if number > value.round - RESULTS_KEPT
        }
        self._forget_failures()

    def committed(self, content: Contributions) -> None:
        """Take the record of a committed round."""
        is_recent = self._value is None or content.round > self._value.round - RESULTS_KEPT
        if content.result is not None and is_recent and not self._is_over:
            self._committed[content.round], self._has_changed = content.result, True

    def proposed(self, sender: SiteId, result: RoundResult) -> None:
        """Take the result of the open round from its aggregator, so that it is applied by the time of the commit."""
        value, known = self._value, self._proposed
        if value is None or sender != value.aggregator or result.round <= value.round or self._is_over:
            return
        if known is None or result.after or not _have_same_inputs(known, result):
            self._proposed, self._has_changed = result, True
            self._forget_failures()

    def must_read_first(self, sender: SiteId, result: RoundResult) -> bool:
        """Whether to put off a ``Keep``, because this site can apply its result only after a read of the register.

        That is so only a few times in a row: a member that cannot read must still keep what it is asked to.
        """
        value = self._value
        is_behind = value is not None and (sender != value.aggregator or result.round > value.round + 1)
        self._keeps_put_off += is_behind
        return is_behind and self._keeps_put_off <= TRIES_MAX and self._context.can_aggregate()

    def end(self) -> None:
        """The job is over: keep nothing."""
        self._is_over = self._has_changed = True
        self._committed, self._wanted, self._retry_at = {}, {}, {}
        self._proposed = self._applying = self._computed = None

    def takes_over(self, effect: JobEffect) -> bool:
        """Whether ``effect`` fetches a blob that this site may be able to compute. It must not be carried out then."""
        if not isinstance(effect, FetchBlob) or self._is_over or not self._context.can_aggregate():
            return False
        digest = effect.digest
        if digest not in self._current_blobs() or digest in self._fetching or self._context.is_held(digest):
            return False
        self._wanted[digest] = effect
        return True

    def is_computing(self, digest: Digest) -> bool:
        """Whether the blob is wanted, and the work for it makes progress."""
        is_at_work = self._applying is not None or any(map(self._context.is_arriving, self._fetching))
        return digest in self._wanted and is_at_work

    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Note that a blob was fetched or computed."""
        if self._fetching.pop(digest, None) is not None:
            self.kept.add(digest)  # so that it is forgotten if it has come too late
            self._has_changed = True
        if self._wanted.pop(digest, None) is not None:
            self._has_changed = True

    def blob_missing(self, digest: Digest, now: float) -> None:
        """Try all sites for a range that its owner cannot deliver, a few times; then do without it."""
        if (had_all_sources := self._fetching.pop(digest, None)) is None:
            return
        self._has_changed = True
        if had_all_sources:
            self._retry_at[digest] = now + RETRY.pause_s(min(self._failures[digest], TRIES_MAX))
            self._failures[digest] += 1
        else:
            self._not_at_owner.add(digest)

    def view_changed(self) -> None:
        """Note that the owner of a range may be gone."""
        self._has_changed |= bool(self._fetching)

    def woke(self, now: float) -> None:
        """Let the fetches whose pause is over begin again."""
        if now >= self.wake_at():
            self._retry_at = {digest: at for digest, at in self._retry_at.items() if at > now}
            self._has_changed = True

    def wake_at(self) -> float:
        """When the next pause is over."""
        return min(self._retry_at.values(), default=NEVER)

    def work_done(self, done: WorkDone) -> bool:
        """Note what a result has given here; return False if that is not wanted."""
        if self._applying is None or self._applying[0] != done.token:
            return False
        self._computed = replace(self._applying[1], parameters=done.digest, state=done.carried)
        self._applying, self._has_changed = None, True
        self.kept.update(self._computed.after)
        return True

    def work_failed(self, token: int) -> None:
        """Do without a result that cannot be applied here."""
        if self._applying is not None and self._applying[0] == token:
            self._failed_rounds.add(self._applying[1].round)
            self._applying, self._has_changed = None, True

    def _forget_failures(self) -> None:
        self._not_at_owner, self._failed_rounds = set(), set()
        if not self._wanted:  # or short rounds would let a site try for ever
            self._failures.clear()

    def _are_available(self, blobs: Iterable[Digest]) -> bool:
        return all(self._failures[blob] < TRIES_MAX or self._context.is_held(blob) for blob in blobs)

    def _is_to_fetch(self, blob: Digest) -> bool:
        return not (blob in self._fetching or blob in self._retry_at or self._context.is_held(blob))

    # --- planning --------------------------------------------------------------------------------
    def go_on(self) -> list[Digest]:
        """Do what the events so far call for; return the wanted blobs that will not come, as the job has moved on."""
        if not (self._has_changed or self._wanted):
            return []
        value, before, abandoned = self._value, self._chain, []
        self._chain = ()
        if value is not None and not self._is_over:
            self._drop_old_proposal(value)
            if (chain := self._plan(value)) is not None:
                expected = {blob for result in chain for blob in result.after} | self._current_blobs()
                abandoned = [digest for digest in self._wanted if digest not in expected]
            self._chain = chain or self._plan_early()
        for digest in abandoned:
            del self._wanted[digest]
        if self._has_changed or self._chain != before:
            self._keep(set(self._needed_blobs()))
        self._has_changed = False
        if self._chain:
            self._advance(self._chain)
        return abandoned

    def _current_blobs(self) -> set[Digest]:
        """The parameters and the state of the last committed round, and of the proposed one."""
        return {*_blobs_of(self._value), *(self._proposed.after if self._proposed else ())}

    def _drop_old_proposal(self, value: JobValue) -> None:
        proposed = self._proposed
        if proposed is None or proposed.round > value.round:
            return
        if proposed.round < value.round or self._history.last(value) is not None:
            self._proposed = None

    def _plan(self, value: JobValue) -> Chain | None:
        """Return the results that give the wanted blobs; None while the records of some rounds are on their way.

        A wish for an earlier round's blobs stands for the newest, which will be asked for next. So nothing is dropped
        that has been fetched for it.
        """
        last, blobs, wanted = self._committed.get(value.round), _blobs_of(value), self._wanted.keys()
        if self._proposed and wanted.isdisjoint(blobs) and not wanted.isdisjoint(self._proposed.after):
            last, blobs = self._proposed, self._proposed.after
        elif not wanted or all(map(self._context.is_held, blobs)):
            return ()
        elif last is None or last.parameters != value.parameters:
            if self._history.last(value) is None and self._history.is_expecting(TRIES_MAX):
                return None
            last = None
        chain = () if last is None else self._find_chain(last, value)
        if chain == ():
            self._fetch_in_full(blobs)
        return chain

    def _find_chain(self, last: RoundResult, value: JobValue) -> Chain | None:
        """Go back to blobs that are here or on their way, or else to the newest snapshot; empty if there is neither."""
        chain: Chain = (last,)
        from_snapshot: Chain = ()
        while self._is_usable(first := chain[0]):
            if all(blob in self._fetching or self._context.is_held(blob) for blob in first.before):
                return chain
            if not from_snapshot and _starts_from_snapshot(first) and self._are_available(first.before):
                from_snapshot = chain
            number = first.round - 1
            earlier = self._committed.get(number)
            if earlier is None or earlier.after != first.before:
                is_awaited = number > max(0, value.round - RESULTS_KEPT) and number not in self._history.rounds
                return None if is_awaited and self._history.is_expecting(TRIES_MAX) else from_snapshot
            chain = (earlier, *chain)
        return from_snapshot

    def _plan_early(self) -> Chain:
        """Return the proposed result if it can be applied at once, although nothing has asked for its blobs yet."""
        proposed, is_held = self._proposed, self._context.is_held
        if proposed is None or not self._context.can_aggregate() or not self._is_usable(proposed):
            return ()
        is_computed = self._computed is not None and _have_same_inputs(self._computed, proposed)
        is_done = is_computed or (bool(proposed.after) and all(map(is_held, proposed.after)))
        return (proposed,) if not is_done and all(map(is_held, proposed.before)) else ()

    def _is_usable(self, result: RoundResult) -> bool:
        computed = self._computed
        if computed and result.after and _have_same_inputs(computed, result) and computed.after != result.after:
            self._warn(DIFFERS.format(result.round))
            return False
        return result.round not in self._failed_rounds and self._are_available(_ranges_of(result))

    # --- acting ----------------------------------------------------------------------------------
    def _fetch_in_full(self, blobs: Iterable[Digest]) -> None:
        """Also fetch the state that nothing has asked for: the next result is applied to it."""
        for blob in blobs:
            asked = self._wanted.pop(blob, None)
            if blob not in self._fetching and not self._context.is_held(blob):
                self._fetching[blob] = True
                self._outbox.emit(asked or FetchBlob(blob, self._sources()))
        self._forget_failures()  # if this fails too, the results get another chance

    def _advance(self, chain: Chain) -> None:
        """Apply the first result once its blobs are here; meanwhile fetch those of the second."""
        first, is_held = chain[0], self._context.is_held
        for blob in first.before:
            if self._is_to_fetch(blob):
                self._fetching[blob] = True
                self._outbox.emit(FetchBlob(blob, self._sources()))
        for result in chain[:2]:
            # Each site begins with another range, so that all owners send at once.
            start = int.from_bytes(self._me[:4], "big") % max(1, len(result.ranges))
            for part in (*result.ranges[start:], *result.ranges[:start]):
                # A fetch from a dead owner would wait for its time-out; asking again adds the other sources.
                is_stalled = self._fetching.get(part.digest) is False and part.site not in self._context.alive()
                if is_stalled or (len(self._fetching) < FETCHES_MAX and self._is_to_fetch(part.digest)):
                    self._fetch_range(result, part)
        ranges = _ranges_of(first)
        if self._applying is None and all(map(is_held, (*first.before, *ranges))):
            self._applying = (token := self._outbox.number(), first)
            self._outbox.emit(ApplyResult(token, self._job, first.round, first.base, ranges, first.base_state))

    def _fetch_range(self, result: RoundResult, part: ResultRange) -> None:
        """Ask only its owner at first. The aggregator has all ranges, and would otherwise send most of them."""
        assert self._value is not None, "nothing is planned without it"
        is_at_owner = (
            len(result.ranges) > 1
            and result.round > self._value.round - RECENT_ROUNDS
            and part.site != self._me
            and part.site in self._context.alive()
            and part.digest not in self._not_at_owner
        )
        self._fetching[part.digest] = not is_at_owner
        self._outbox.emit(FetchBlob(part.digest, (part.site,) if is_at_owner else self._sources()))

    def _needed_blobs(self) -> Iterator[Digest]:
        if (value := self._value) is None or self._is_over:
            return
        yield from self._current_blobs()
        is_member = self._is_member()
        for result in self._committed.values():
            if is_member or result.round > value.round - RECENT_ROUNDS:
                yield from _ranges_of(result)
            if is_member and _starts_from_snapshot(result):
                yield from result.before
        for result in filter(None, (*self._chain, self._proposed, self._applying and self._applying[1])):
            yield from (*result.before, *_ranges_of(result), *result.after)
        if self._computed is not None and self._computed.round >= value.round:
            yield from self._computed.after
        if self._wanted and not self._chain:  # it is not known yet what the wanted blobs will be computed from
            yield from self.kept

    def _keep(self, needed: set[Digest]) -> None:
        new, old, self.kept = needed - self.kept, self.kept - needed, needed
        self._outbox.emit(*(Label(blob, self._job.residency) for blob in sorted(new)))
        self._outbox.emit(*(ForgetBlob(blob) for blob in sorted(old) if self._context.is_held(blob)))


class ComputingContext:
    """A ``JobContext`` in which a blob that is being computed counts as arriving, so that other sites wait for it."""

    def __init__(self, around: JobContext, is_computing: Callable[[Digest], bool]) -> None:
        self._around, self._is_computing = around, is_computing

    def is_arriving(self, digest: Digest) -> bool:
        """See ``JobContext``."""
        return self._around.is_arriving(digest) or self._is_computing(digest)

    def __getattr__(self, name: str) -> object:
        """Everything else is unchanged."""
        return getattr(self._around, name)


def _blobs_of(value: JobValue | None) -> tuple[Digest, ...]:
    """The parameters and the state that a round has made."""
    if value is None or not value.round:
        return ()
    return tuple(blob for blob in (value.parameters, value.carried) if blob is not None)


def _ranges_of(result: RoundResult) -> tuple[Digest, ...]:
    return tuple(part.digest for part in result.ranges)


def _starts_from_snapshot(result: RoundResult) -> bool:
    return (result.round - 1) % SNAPSHOT_EVERY == 0


def _have_same_inputs(first: RoundResult, second: RoundResult) -> bool:
    return (first.round, first.before, _ranges_of(first)) == (second.round, second.before, _ranges_of(second))
