"""What a site and the ranks on its hosts tell each other through files, and what the site concludes from that.

The ranks may run another version of Atoll, which the site must find out. So fields are only ever appended here.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Final

from agent.foundation.state_machine_interface import NEVER
from agent.logic.bundles.process_limits import RANKS_MAX
from agent.logic.training.code_report_filter import NO_MEMORY
from agent.logic.training.lost_peers import is_lost_peer
from agent.logic.training.trainer_messages import (
    AttemptFailed,
    ForkRequest,
    PathText,
    PrepareRequest,
    RequestFailed,
    Text,
    TrainerReady,
    TrainProgress,
    TrainReply,
    TrainRequest,
    UseReply,
)
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost

ORDER, PHASE, STATE, LOG, WORK = "order", "phase", "state-{}", "log-{}", "work"
CODE, BASE, ROWS, PARAMETERS, CARRIED, PACKAGES = "code", "base", "rows", "parameters", "carried", "packages"
SAMPLES = "labelled"
"""Names in the folder of an attempt."""
WAIT, GO, DONE, ENDED = "wait", "go", "done", "ended"
"""The first word of ``PHASE``. A counter follows, or after ``ENDED`` the exit status of the launcher."""
MESSAGE_BYTES_MAX: Final = 4 << 20
"""The largest part of a message is the list of a table's columns."""
SILENT_S_MAX: Final = 60.0
"""Each side writes every second. NFS may show a file's old content for some seconds, and hosts may be overloaded."""
CAUSE_S_MAX: Final = 1.5
"""Time for a rank's report of its own failure to arrive after another rank has noticed the failure."""
HOSTS_SHOWN: Final = 8

NO_HOSTS: Final = "the site's engine did not provide the hosts in time"
HOSTS_FAILED: Final = "training failed on the site's hosts"
"""What other sites are told. The names of hosts stay at the site."""


@dataclass(frozen=True, slots=True)
class RankInstructions:
    """What every rank is to do. Without ``train``, the ranks only start and connect."""

    version: Text
    fork: ForkRequest
    datasets: Annotated[tuple[PathText, ...], AtMost(256)]
    """Paths that each host must have."""
    prepare: PrepareRequest | None = None
    train: TrainRequest | None = None
    samples: Counter = 0
    """The number of rows that the agent has counted."""


@dataclass(frozen=True, slots=True)
class RankState:
    """What a rank has done so far."""

    host: Text
    version: Text
    beat: Counter = 0
    missing: Annotated[tuple[PathText, ...], AtMost(256)] = ()
    ready: TrainerReady | None = None
    progress: TrainProgress | None = None
    failure: RequestFailed | None = None
    is_of_host: bool = False
    """The failure is not an error that the job's code has raised."""
    reply: TrainReply | None = None
    use: UseReply | None = None


class HostsFailed(AttemptFailed):
    """The engine or a host has failed, and not the job's code."""

    def __init__(self, what: str, *, why: str = "", mend: str = "", summary: str = HOSTS_FAILED) -> None:
        """Another attempt may succeed."""
        super().__init__(what, why=why, mend=mend or "atoll doctor at this site tries the launcher", summary=summary)


class QueueTooLong(AttemptFailed):
    """The ranks have not started in the time that the operator allows."""

    is_final = True


def host_names(states: Iterable[RankState]) -> str:
    """Return the hosts of these ranks, for a message."""
    names = sorted({state.host for state in states})
    more = f" and {len(names) - HOSTS_SHOWN} more" if len(names) > HOSTS_SHOWN else ""
    return ", ".join(names[:HOSTS_SHOWN]) + more


def unfit_hosts(states: Collection[RankState], version: str) -> list[str]:
    """Return a sentence for each other version of Atoll on the hosts, and for each data set that some lack."""
    found = [
        f"Atoll {other} instead of {version} is on {host_names(state for state in states if state.version == other)}"
        for other in sorted({state.version for state in states} - {version})
    ]
    return found + [
        f"{path} cannot be read on {host_names(state for state in states if path in state.missing)}"
        for path in sorted({path for state in states for path in state.missing})
    ]


class RankWatch:
    """Follows the ranks of one attempt."""

    def __init__(self, processes: int, wait_s: float, now: float) -> None:
        """``wait_s``: how long the ranks may take to start."""
        assert 0 < processes <= RANKS_MAX, "checked with the settings"
        self._processes, self._wait_s, self._launched_at = processes, wait_s, now
        self.states: dict[int, RankState] = {}
        self._heard_at: dict[int, float] = {}
        self._noticed_at = NEVER

    def look(self, states: Mapping[int, RankState], status: int | None, now: float) -> bool:
        """Take the states that could be read, and return whether all ranks have started.

        ``status``: the launcher's exit status, or None while it runs.

        Raises:
            AttemptFailed: the attempt cannot succeed any more.
        """
        for number, state in states.items():
            if state != self.states.get(number):
                self.states[number], self._heard_at[number] = state, now
        self._check_failures(is_ended=status is not None, now=now)
        if status is not None:
            started = f"{len(self.states)} of {self._processes} ranks had started"
            raise HostsFailed(f"the launcher ended with status {status} before the ranks had finished", why=started)
        if silent := [self.states[number] for number, at in self._heard_at.items() if now - at > SILENT_S_MAX]:
            raise HostsFailed(f"a rank on {host_names(silent)} has been silent for {SILENT_S_MAX:g} s")
        if len(self.states) == self._processes:
            return True
        if now - self._launched_at > self._wait_s:
            what = f"{len(self.states)} of {self._processes} ranks have started in {self._wait_s / 60:g} minutes"
            raise QueueTooLong(what, mend="see wait_minutes in [training.launcher]", summary=NO_HOSTS)
        return False

    def _check_failures(self, *, is_ended: bool, now: float) -> None:
        """Raise the failure that caused the others.

        When a rank dies, the job's code raises an error in all others. That error is not the author's.
        """
        for number, state in sorted(self.states.items()):
            if (failure := state.failure) is None:
                continue
            if failure.is_memory:
                what = f"rank {number} on {state.host} needs more memory than it gets"
                mend = "ask the engine for more in [training.launcher] command, or lower the job's batch"
                raise HostsFailed(what, why=failure.reason, mend=mend, summary=NO_MEMORY)
            if state.is_of_host:
                raise HostsFailed(f"rank {number} on {state.host} has failed", why=failure.reason)
            if not is_lost_peer(failure.reason):
                what = f"rank {number} on {state.host}: {failure.reason}"
                raise AttemptFailed(what, summary=failure.summary, fault=failure.fault)
            self._noticed_at = min(self._noticed_at, now)
        if self._noticed_at != NEVER and (is_ended or now - self._noticed_at >= CAUSE_S_MAX):
            reason = next(rank.failure.reason for rank in self.states.values() if rank.failure)
            raise HostsFailed("a rank was killed, or the connection to its host is lost", why=reason)
