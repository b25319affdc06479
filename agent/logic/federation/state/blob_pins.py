"""Which of a job's blobs this site keeps and why, and how the aggregator has the committee keep them.

Rule: blobs that the register names, or is about to name, stay on a majority of the committee; all others are
removed as soon as no site can need them. Blobs are named by content, so one digest may have several reasons to
stay (the mean of a single update *is* that update): ``needs`` is checked before a blob is forgotten.

Parameters of the previous round stay too: a slower site may be fetching them, and this site's own trainer may be
reading them.
"""

from collections.abc import Callable, Collection, Iterable

from agent.foundation.backoff import Backoff
from agent.foundation.ids import Digest, SiteId
from agent.foundation.state_machine_interface import NEVER
from agent.logic.federation.state.effect_queue import JobEnv
from agent.logic.federation.state.events import FetchBlob, ForgetBlob, Label, SendReply
from agent.logic.federation.state.job_register import Register
from agent.logic.federation.state.job_register_transitions import Contributions, JobValue
from agent.logic.federation.state.transfer_calls import KEEP_TIMEOUT_S, STILL_ARRIVING, ask_to_keep
from agent.wire.mesh_calls import Declined, Done, Keep, Reply
from agent.wire.round_results import RoundResult

KEEPING_MAX = 64
"""Most ``Keep`` calls under way: an aggregator makes one to each member, and few aggregators run at once."""
STEPS_REMEMBERED = 8
"""Old parameters are remembered for this many steps, so that they are still removed if their fetch ends late."""
RETURNED_MAX = 20_000
"""Most released updates whose fetches may still be under way: two rounds of the largest mesh."""
GUESTS_MAX = 24
"""Most blobs kept for sites that are not known to be the aggregator: 8 each for three sites that may soon be.
Any member of the mesh may ask, and the blobs stay until the job is over."""

RETRY = Backoff(first_s=0.5, max_s=8.0)
REFUSALS_COUNTED_MAX = 16


class BlobPins:
    """The blobs of one job at one site."""

    def __init__(self, env: JobEnv, value: Callable[[], JobValue | None]) -> None:
        """``value`` gives the newest committed value that this site has read."""
        self._job, self._me, self._outbox, self._context = env
        self._value = value
        self._keep_calls: dict[int, tuple[set[Digest], tuple[Digest, ...]]] = {}
        self._step = 0
        """Number of times that the register has named new parameters: those of a round, or those that a region has
        adopted from the whole job."""
        self._promised: dict[Digest, int] = {}
        """The step at which each blob was promised."""
        self._history: set[Digest] = set()
        """Promised blobs that committed rounds name; they stay."""
        self._guests: dict[Digest, None] = {}
        """Promised blobs that were requested by sites which are not known to aggregate."""
        self._parameters: dict[Digest, int] = {}
        """The step at which the register named each blob of parameters."""
        self._borrowed: dict[Digest, None] = {}
        self._returned: dict[Digest, None] = {}
        self._made: dict[Digest, None] = {}
        self._has_result = True

    def needs(self, digest: Digest) -> bool:
        """Whether the register names the blob, or will when it moves on."""
        value = self._value()
        if value is not None:
            is_recent = self._parameters.get(digest, self._step - 2) >= self._step - 1
            if digest in self._named_by(value) or (is_recent and value.state in ("running", "exporting")):
                return True
        reasons = (self._promised, self._borrowed, self._history, self._made)
        return any(digest in reason for reason in reasons)

    def _named_by(self, value: JobValue) -> set[Digest]:
        """Blobs that ``value`` names and that have to stay."""
        if self._has_result:
            return value.named
        return set() if value.contributions is None else {value.contributions}

    def kept(self) -> set[Digest]:
        """Blobs that a commit under way may name, or is made from."""
        recent = (digest for digest, at in self._parameters.items() if at >= self._step - 1)
        asked_for = (blob for _, blobs in self._keep_calls.values() for blob in blobs)
        return {*self._promised, *self._history, *self._borrowed, *self._made, *recent, *asked_for}

    # --- Keep ------------------------------------------------------------------------------------
    def keep(self, call: int, sender: SiteId, message: Keep) -> None:
        """Answer ``Done`` when the blobs are on this site's disk."""
        if not self._context.may_hold(self._job, self._me):
            self._outbox.emit(SendReply(call, Declined("the job's residency does not allow it here")))
            return
        self._take_in(sender, message.blobs)
        missing = {blob for blob in message.blobs if not self._context.is_held(blob)}
        if not missing:
            self._kept(call, message.blobs)
        elif message.is_probe and any(map(self._context.is_arriving, missing)):
            earlier = [number for number, (_, blobs) in self._keep_calls.items() if blobs == message.blobs]
            for number in earlier:
                del self._keep_calls[number]
            self._outbox.emit(*(SendReply(number, STILL_ARRIVING) for number in (*earlier, call)))
        elif len(self._keep_calls) >= KEEPING_MAX:
            self._outbox.emit(SendReply(call, Declined(f"{KEEPING_MAX} calls to keep are under way")))
        else:
            self._keep_calls[call] = missing, message.blobs
            residency = self._job.residency
            self._outbox.emit(*(Label(blob, residency) for blob in sorted(missing)))
            to_fetch = (blob for blob in sorted(missing) if not self._context.is_arriving(blob))
            self._outbox.emit(*(FetchBlob(blob, (sender,)) for blob in to_fetch))

    def _take_in(self, sender: SiteId, blobs: tuple[Digest, ...]) -> None:
        """Promise to keep ``blobs``; only a few if the sender is not known to aggregate."""
        value = self._value()
        # Promised from now on, so that no blob is forgotten between its arrival and the reply.
        fresh = [blob for blob in blobs if blob not in self._promised]
        self._promised.update(dict.fromkeys(blobs, self._step))
        if value is not None and value.aggregator == sender:
            for blob in blobs:
                self._guests.pop(blob, None)
            return
        named = set() if value is None else value.blobs
        for blob in blobs:
            if blob not in named and (blob in self._guests or blob in fresh):
                self._guests[blob] = self._guests.pop(blob, None)
        while len(self._guests) > GUESTS_MAX:
            oldest = next(iter(self._guests))
            del self._guests[oldest]
            self._promised.pop(oldest, None)
            self._outbox.emit(ForgetBlob(oldest))

    def _kept(self, call: int, blobs: tuple[Digest, ...]) -> None:
        if any(blob not in self._promised for blob in blobs):
            self._outbox.emit(*(ForgetBlob(blob) for blob in blobs))
            self._outbox.emit(SendReply(call, Declined("other sites have asked to keep too many blobs meanwhile")))
            return
        # Any member may ask, and must not open up an update that way. Blobs that were fetched are open already.
        self._outbox.emit(
            *(Label(blob, self._job.residency, readers=() if blob in self._guests else None) for blob in blobs)
        )
        self._outbox.emit(SendReply(call, Done()))

    def blob_arrived(self, digest: Digest, _now: float) -> None:
        """Answer the calls that wait for it; forget it if it came too late to be of use."""
        for call, (missing, blobs) in list(self._keep_calls.items()):
            missing.discard(digest)
            if not missing:
                del self._keep_calls[call]
                self._kept(call, blobs)
        if self._parameters.get(digest, self._step) < self._step - 1:
            del self._parameters[digest]  # only once: another job may make the same bytes while this one rests
            self._outbox.emit(ForgetBlob(digest))
        if digest in self._returned:
            del self._returned[digest]
            self._outbox.emit(ForgetBlob(digest))

    def blob_missing(self, digest: Digest, _now: float) -> None:
        """Decline the calls that wait for it; the aggregators ask again."""
        for call, (missing, _) in list(self._keep_calls.items()):
            if digest in missing:
                del self._keep_calls[call]
                self._outbox.emit(SendReply(call, Declined("the blob could not be fetched")))

    # --- parameters, round by round --------------------------------------------------------------
    def restore(self, value: JobValue | None, contents: Iterable[Contributions]) -> None:
        """Continue from what this site's database names, and forget blobs that are no longer needed."""
        for content in contents:
            for digest, round_ in (
                (content.base, content.round - 1),
                (content.parameters, content.round),
                (content.carried, content.round),
            ):
                if digest is not None and self._context.is_held(digest):
                    self._parameters[digest] = max(round_, self._parameters.get(digest, -1))
        self._step = max(self._parameters.values(), default=0)
        if value is not None:
            self.moved(value)

    def moved(self, value: JobValue) -> None:
        """The register holds ``value``: forget parameters older than those of the previous round."""
        if value.parameters is not None and self._parameters.get(value.parameters) != self._step:
            self._step += 1
        for blob in sorted(value.blobs & self._guests.keys()):
            del self._guests[blob]  # the site that requested it has become the aggregator
            self._outbox.emit(Label(blob, self._job.residency))
        if value.sum is not None:  # a successor fetches them from the committee
            self._outbox.emit(*(Label(blob, self._job.residency) for blob in value.sum.blobs))
        for made in (value.parameters, value.carried):
            if made is not None:
                self._parameters[made] = self._step
                self._outbox.emit(Label(made, self._job.residency))
        for digest, at in list(self._parameters.items()):
            if at >= self._step - 1:
                continue
            self._promised.pop(digest, None)
            if self._context.is_held(digest):
                self._outbox.emit(ForgetBlob(digest))
            if at < self._step - STEPS_REMEMBERED and digest not in value.named:  # the best round's go later
                del self._parameters[digest]

    def settled(self, history: Collection[Digest]) -> None:
        """Forget old blobs that no committed round names; they were kept for an aggregator that was replaced.

        ``history``: what every committed round names.
        """
        value = self._value()
        named = set() if value is None else value.blobs
        for digest, at in list(self._promised.items()):
            if digest in history:
                del self._promised[digest]
                self._history.add(digest)
            elif at < self._step - 1 and digest not in named:
                del self._promised[digest]
                self._outbox.emit(ForgetBlob(digest))

    # --- while this site aggregates --------------------------------------------------------------
    def borrow(self, update: Digest) -> None:
        """Keep a blob of an update that is to be counted until the round is over here."""
        self._borrowed[update] = None
        self._returned.pop(update, None)
        self._outbox.emit(Label(update, self._job.residency, readers=()))

    def made(self, digest: Digest) -> None:
        """Keep parameters or a model that this site has made; a commit may name them."""
        self._made[digest] = None

    def promise(self, digest: Digest) -> None:
        """Keep a small blob until the whole history is known, because a commit may name it."""
        self._promised[digest] = self._step

    def give_back(self) -> None:
        """Forget borrowed updates and uncommitted results, as the round is over here."""
        for digest in (*self._borrowed, *self._made):
            if self._context.is_held(digest):
                self._outbox.emit(ForgetBlob(digest))
            elif len(self._returned) < RETURNED_MAX:
                self._returned[digest] = None
        self._borrowed.clear()
        self._made.clear()

    def end(self, history: Collection[Digest | None], *, has_result: bool = True) -> None:
        """Keep only what the register and the history name: the job is over, and its history known.

        ``history``: what its rounds name. ``has_result``: the register names the job's result; a region's result
        is in the whole job's register.
        """
        self._has_result = has_result
        value = self._value()
        named = {*history, *(set() if value is None else self._named_by(value))}
        for digest in (*self._parameters, *self._promised, *self._history):
            if digest not in named and self._context.is_held(digest):
                self._outbox.emit(ForgetBlob(digest))
        self._promised.clear()
        self._history.clear()
        self._parameters.clear()


class Replication:
    """Has a majority of the committee keep the blobs that the next commit names; for the aggregator."""

    def __init__(self, env: JobEnv, register: Register, done: Callable[[float], None]) -> None:
        """``done`` is called once for each ``begin``, when a majority has kept the blobs."""
        self._job, self._me, self._outbox, _ = env
        self._register, self._done = register, done
        self.blobs: tuple[Digest, ...] = ()
        self.result: RoundResult | None = None
        self._is_open = False
        self._number = 0
        """Number of calls of ``begin`` and ``stop``: replies to earlier requests are ignored."""
        self._kept: set[SiteId] = set()
        self._asking: set[SiteId] = set()
        self._receiving: set[SiteId] = set()
        """Those of ``_asking`` that have said that the blobs are arriving."""
        self.progressed_at = 0.0
        """When the copying began, or when a majority was last known to have or to receive the blobs."""
        self._refusals = 0
        self._again_at = NEVER

    def begin(self, blobs: tuple[Digest, ...], now: float, result: RoundResult | None = None) -> None:
        """Have the committee keep these blobs, which are here; ``result``: as in ``Keep``."""
        self.stop()
        self.blobs, self.result, self._is_open = blobs, result, True
        self._kept, self._asking, self._refusals = {self._me}, set(), 0
        self._receiving, self.progressed_at = set(), now
        self.look_again(now)

    def stop(self) -> None:
        """Ask no more."""
        self._number += 1
        self._is_open, self._again_at = False, NEVER

    def look_again(self, now: float) -> None:
        """Ask all members that do not keep the blobs yet, also those that seem dead; the committee may have changed."""
        if not self._is_open:
            return
        for site in self._register.voters().everyone:
            if site not in self._kept | self._asking:
                self._asking.add(site)
                self._ask(site, now)
        self._again_at = now + KEEP_TIMEOUT_S
        self._end_if_kept(now)

    def _ask(self, site: SiteId, asked_at: float) -> None:
        number = self._number

        def is_wanted() -> bool:
            return number == self._number and self._is_open

        def on_arriving(now: float) -> None:
            self._receiving.add(site)
            if self._register.voters().have(self._kept | self._receiving):
                self.progressed_at = now

        def answered(reply: Reply | None, now: float) -> None:
            if not is_wanted():
                return
            self._asking.discard(site)
            self._receiving.discard(site)
            if isinstance(reply, Done):
                self._kept.add(site)
                self._end_if_kept(now)
                return
            self._refusals = min(self._refusals + 1, REFUSALS_COUNTED_MAX)
            pause_s = RETRY.pause_s(self._refusals // len(self._register.members))
            self._again_at = min(self._again_at, now + pause_s)

        keep = Keep(self._job.id, self.blobs, result=self.result)
        ask_to_keep(self._outbox, site, keep, asked_at, answered, is_wanted, on_arriving)

    def _end_if_kept(self, now: float) -> None:
        if self._is_open and self._register.voters().have(self._kept):
            self.stop()
            self._done(now)

    def woke(self, now: float) -> None:
        """Ask again when due."""
        if now >= self._again_at:
            self.look_again(now)

    def wake_at(self) -> float:
        """When to ask again."""
        return self._again_at
