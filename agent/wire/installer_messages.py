"""Files through which the agent and the installer, which runs as root, talk about a new version of the agent.

The agent writes an ``InstallerOrder``, of which the installer trusts only the signatures. The installer's ``Journal``
holds the outcome for the agent, and the point at which to resume after a power failure.
"""

from enum import IntEnum
from typing import Annotated

from agent.foundation.frozen_struct import Struct
from agent.wire.catalog_documents import Document
from agent.wire.limits import TRUST_ENTRIES_MAX
from agent.wire.membership_records import Counter, Identifier, Name, PackedTrustLog
from agent.wire.messagepack_codec import AtMost, omitted

ORDER_BYTES_MAX = 4 << 20
"""The trust log is most of it: 3 MB if it is full."""
ORDER_S_MAX = 900.0
"""How long the agent waits until an order is carried out: unpacking takes a minute on a memory card."""
MANIFEST_BYTES_MAX = 256 << 10
"""Size of the manifest of a package of 1.9 GiB."""
REASON_CHARS_MAX = 400
REMOVED_MAX = 1000
"""Number of removed admins that earlier versions can read; they ignore the field with the others."""


class InstallerOrder(Struct):
    """What the agent asks the installer to do."""

    document: Document
    """A ``Release`` signed by an admin."""
    trust: PackedTrustLog
    """The trust log, which says who is an admin."""
    manifest: Annotated[bytes, AtMost(MANIFEST_BYTES_MAX)] = b""
    """The manifest of the package for this machine."""
    failure: Annotated[str, AtMost(REASON_CHARS_MAX)] = ""
    """Why this release, which runs here, must be replaced by the version before; empty: install it."""


class Phase(IntEnum):
    """How far a change of version is."""

    NONE = 0
    SWITCHING = 1
    """The new version is complete on disk and takes the place of the former one."""
    TRYING = 2
    """It runs, and the site has not reported yet that it is healthy."""
    KEPT = 3
    RETURNING = 4
    """The former version takes its place again."""
    RETURNED = 5
    REFUSED = 6
    """Nothing was changed."""


class Journal(Struct):
    """The last order and what has become of it."""

    attempt: Annotated[bytes, AtMost(8)] = b""
    """``catalog.release_rollout.release_id``."""
    phase: Phase = Phase.NONE
    version: Name = ""
    """The new version."""
    former: Name = ""
    """The version before it, which stays on disk."""
    reason: Annotated[str, AtMost(REASON_CHARS_MAX)] = ""
    """Why the order was refused, or the former version is back."""
    signed_ms: Counter = 0
    """Time of the newest signature that was acted on, ms of Unix time. Older documents are refused: an admin may
    have withdrawn them."""
    starts: Counter = 0
    """How often the installer has started while it waited for the site."""
    observe_s: Counter = 0
    """How long the agent observes the version once it is healthy, seconds."""
    kept_s: Counter = 0
    """When the version was reported healthy, or when it crashed or booted last while it was observed, Unix time."""
    removed: Annotated[tuple[Identifier, ...], AtMost(REMOVED_MAX)] = ()
    """Admins that were removed: the agent could show an older trust log the next time."""
    further_removed: Annotated[tuple[Identifier, ...], AtMost(TRUST_ENTRIES_MAX)] = omitted(())
    """Those for which ``removed`` has no room. A trust log cannot remove more."""
    left_s: Counter = omitted(0)
    """How much of the observation remains at most; 0: it is over, or an installer before 0.5 has begun it."""
    boot: Annotated[str, AtMost(64)] = omitted("")
    """The machine's boot in which ``kept_s`` was set."""

    @property
    def all_removed(self) -> tuple[bytes, ...]:
        """All admins that were removed."""
        return self.removed + self.further_removed

    @property
    def is_settled(self) -> bool:
        """Whether nothing is under way."""
        return self.phase not in (Phase.SWITCHING, Phase.TRYING, Phase.RETURNING)
