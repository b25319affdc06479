"""A member as this site sees it: a frozen view for other packages, and the working state behind it."""

from dataclasses import dataclass, field
from typing import Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.logic.membership.round_trip import RoundTrip
from agent.logic.membership.suspicion import Suspicion
from agent.wire.membership_records import Served, Signed, SiteRecord
from agent.wire.model_inventory import find_model, keys_of, unpack_inventory

State = Literal["alive", "suspect", "dead", "left"]
REACHABLE: frozenset[State] = frozenset(("alive", "suspect"))


class Member(Struct):
    """One other site and its state."""

    site: SiteId
    state: State
    record: SiteRecord
    """Its newest record known here."""
    signed: Signed
    """The same record as signed by its owner, to be passed on unchanged."""
    rtt_s: float | None
    """Smoothed round trip of direct probes; None before the first ack."""
    changed_at: float
    """Monotonic time of this site at which ``state`` last changed."""
    is_relayed: bool
    """UDP packets do not come back from it directly; only indirect probes or TCP reach it."""
    inventory: bytes = b""
    """Its model list, packed, if it does not fit into its record; else empty."""
    load: float = 0.0
    """Share of its inference slots in use, as last heard. In a large cluster that can be minutes ago."""
    is_distant: bool = False
    """It was measured to be outside this site's LAN, so routine traffic with it is rare. Never if ``link`` is set."""

    @property
    def is_drained(self) -> bool:
        """Whether it runs and takes no work from other sites, other than for a restart."""
        return self.state == "alive" and self.record.status == "draining" and not self.record.is_restarting

    @property
    def serving(self) -> tuple[Served, ...]:
        """All models that it serves or refuses, as far as known."""
        return unpack_inventory(self.inventory) if self.inventory else self.record.serving

    @property
    def ready(self) -> frozenset[bytes]:
        """Keys of the models that it serves."""
        return keys_of(self.inventory or self.record.serving, is_refused=False)

    @property
    def refused(self) -> frozenset[bytes]:
        """Keys of the models that it refuses."""
        return keys_of(self.inventory or self.record.serving, is_refused=True)

    @property
    def failing(self) -> frozenset[bytes]:
        """Keys of the models that fail their requests there, among those that fit into its record."""
        return frozenset(served.key for served in self.record.serving if served.is_failing)

    def served(self, key: bytes) -> Served | None:
        """The entry of one model, or None."""
        if self.inventory:
            return find_model(self.inventory, key)
        return next((served for served in self.record.serving if served.key == key), None)


@dataclass(slots=True)
class Peer:
    """Working state of one member, for this package only."""

    site: SiteId
    record: SiteRecord
    signed: Signed
    state: State
    changed_at: float
    known_at: float
    """When it became known, since our start."""
    round_trip: RoundTrip = field(default_factory=RoundTrip)
    link_samples: tuple[float, ...] = ()
    """The latest round trips in the network alone (``link_measurement``)."""
    link_measured_at: float = float("-inf")
    is_distant: bool = False
    coordinate: bytes = b""
    """Its latest coordinate, from its record or an ack; empty if it never sent one."""
    suspicion: Suspicion | None = None
    """Accusations against a suspect. Kept while it is dead, because it must see them to refute
    them."""
    inventory: bytes = b""
    """See ``Member``; ``lacks_inventory`` says whether the list that the record names is
    missing."""
    lacks_inventory: bool = False
    load: float = 0.0
    heard_at: float | None = None
    """When its last authenticated message came, since our start."""
    corrected_at: float = float("-inf")
    """When we last corrected its outdated information about us."""
    evidence_sent_at: float = float("-inf")
    """When we last repeated the evidence of its death."""
    is_relayed: bool = False
    called_at: float = float("-inf")
    """When a call over TCP last succeeded although UDP packets did not come back."""
    watched_at: float = float("-inf")
    """When we last probed it as the one site that watches it, because its link is metered."""
    excused_until: float = float("-inf")
    """Until then its silence proves nothing, because it is known from the peer book only and may be
    starting."""
    settled_at: float = float("-inf")
    """Until then it may be looking for homes (``Settings.settle_s``)."""
    retry_at: float = 0.0
    retry_delay_s: float = 0.0
    lists: int = 0
    """A bit for each list of the roster that holds it."""
    weight: int = 0
    """Its share of the roster's digest."""

    @property
    def is_reachable(self) -> bool:
        """Whether it is alive or suspect."""
        return self.state in REACHABLE

    def view(self) -> Member:
        """The frozen view for other packages."""
        return Member(
            self.site,
            self.state,
            self.record,
            self.signed,
            self.round_trip.smoothed_s,
            self.changed_at,
            self.is_relayed,
            self.inventory,
            self.load,
            self.is_distant,
        )
