"""What the gateway and the control process send to the learning worker. Only ``CaseCounts`` comes from other sites."""

from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from typing import Annotated

from agent.wire.internal.collected_data import CollectionTerms
from agent.wire.membership_records import Counter
from agent.wire.messagepack_codec import AtMost, Range
from agent.wire.origin import Origin
from agent.wire.residency_matching import Group

PERSONS_MAX = 100
"""A row keeps the keys of all persons whom it may be about, up to so many. With more, it has no key."""
QUARTERS = ("lowest quarter", "second quarter", "third quarter", "highest quarter")
TAPPED_BYTES_MAX = 32 << 20
"""Largest request with its answer that is passed on; a frame of 4096 x 2304 pixels fits."""


@dataclass(frozen=True)
class TappedRequest:
    """A request of one of this site's own applications or streams, with its successful answer."""

    id: str
    application: str
    model: str
    version: str
    body: Annotated[bytes, AtMost(TAPPED_BYTES_MAX)]
    answer: Annotated[bytes, AtMost(TAPPED_BYTES_MAX)]
    content_type: str | None = None
    """Set if ``body`` and ``answer`` are those of ``ask``. Otherwise both are in the Open Inference Protocol."""
    header_bytes: Counter | None = None
    answer_header_bytes: Counter | None = None
    source: str = ""
    """This and the following are as in ``agent.wire.internal.calls.Caller``."""
    moved: bool = False
    new_track: bool = False
    origins: tuple[Origin, ...] = ()
    """First the source or the request with its own label, then one for each label of a policy."""
    ids: tuple[str, ...] = ()
    """The application's own ids, where they differ from ``id``."""
    person_fields: tuple[str, ...] = ()
    """Fields that the model did not have to take."""
    persons: tuple[tuple[str, str], ...] = ()
    """Fields and keys from outside ``body``: of the request that has caused this call, or of the header (no field)."""
    device: str = ""
    """This and the next are as in ``Caller``."""
    measured_at: float = 0.0
    recorded_at: float = 0.0
    """As in ``Caller``."""

    def emptied(self) -> "TappedRequest":
        """Return it with the same digest, and without any row."""
        emptied = replace(self, body=b"", answer=b"", persons=())
        vars(emptied)["digest"] = self.digest
        return emptied

    @cached_property
    def digest(self) -> str:
        """Identifies the body."""
        return sha256(self.body).hexdigest()[:32]


@dataclass(frozen=True, slots=True)
class TappedRequests:
    """The requests that the gateway has answered since its last such message."""

    requests: tuple[TappedRequest, ...]


_Cases = Annotated[int, Range(0, 10**9)]
_Lead = Annotated[int, Range(-(10**9), 10**9)]


@dataclass(frozen=True, slots=True)
class CaseCounts:
    """One site's failures and false alarms in a comparison. Those of several sites can be added up."""

    both_found: _Cases = 0
    only_served_found: _Cases = 0
    only_candidate_found: _Cases = 0
    neither_found: _Cases = 0
    both_false: _Cases = 0
    only_served_false: _Cases = 0
    only_candidate_false: _Cases = 0
    quiet: _Cases = 0
    """Readings outside of failures and false alarms."""
    fresh_failures: _Cases = 0
    """Those on which the candidate cannot have been trained."""
    fresh_lead_in_failures: _Lead = 0
    """Its wins less its losses on these."""
    fresh_lead: _Lead = 0
    """The same with false alarms."""
    gain_by_readings: Annotated[float, Range(-1, 1)] = 0.0
    """In the metric, if every reading counts."""

    @property
    def failures(self) -> int:
        """All that were labelled."""
        return self.both_found + self.only_served_found + self.only_candidate_found + self.neither_found


@dataclass(frozen=True, slots=True)
class Candidate:
    """A version to compare with the served one. Its model is the collected one, or one which that calls."""

    model: str
    version: str
    served: str
    holder: str
    """Identifies this comparison, and the samples that are held for it."""
    is_ready: bool = True
    metric: str = ""
    """As the rollout names it; empty: the default for the kind of labels."""
    is_previous: bool = False
    """The site has switched from this version to ``served``, and returns to it if it proves better."""
    is_from_job: bool = False
    required_cases: str = ""
    """The file that the data set's setting names."""
    elsewhere: tuple[CaseCounts, ...] = ()
    """Of each other site that compares the same two versions."""
    is_served_refused: bool = False
    """The served version has failed to load, so nothing can be compared."""


@dataclass(frozen=True, slots=True)
class LossBudget:
    """What the served versions of a model may lose against its first one (``loss_account.py``)."""

    model: str
    first: str
    served: str
    points: float
    metric: str = ""
    """As in ``Candidate``."""


@dataclass(frozen=True, slots=True)
class WatchedVersions:
    """The versions that matter to one data set."""

    dataset: str
    serving: str
    """Changes whenever other versions give the answers."""
    candidate: Candidate | None = None
    metric: str = ""
    """As in ``Candidate``, also between comparisons."""
    previous: Candidate | None = None
    """The version before the last switch. It is compared beside ``candidate``, so that neither has to wait."""
    is_switching: bool = False
    """A candidate is accepted, and has not passed the rollout's other checks yet."""
    budget: LossBudget | None = None


@dataclass(frozen=True, slots=True)
class LearningSettings:
    """The first message to the worker, which is sent again when it changes."""

    socket: str
    calls_socket: str
    samples_dir: str
    recent_log: str
    reserve_bytes: Counter
    """Nothing is kept while the disk has less free space."""
    datasets: tuple[CollectionTerms, ...]
    in_training: tuple[str, ...] = ()
    """The data sets that a trainer has open."""
    watched: tuple[WatchedVersions, ...] = ()
    sources: tuple[Origin, ...] = ()
    groups: tuple[Group, ...] = ()
    outside: tuple[str, ...] = ()
    """The site's upstreams that may be anywhere, as the models that they serve."""
    era: str = ""
    """The present era of the journal of erasures."""


STATUS_REQUEST = b"?"
"""The only other message on the worker's channel. The answer is JSON."""
