"""This site's own record, and when a change needs a new one.

``sequence`` rises with every record, ``incarnation`` only at start and to refute an accusation.
Address, status, models and the stages of rollouts are published at once. Run times and coordinates
are *minor* changes: in a large cluster they wait, and spread by state syncs only. Load and the catalog's
digest need no record, except for older sites in a small cluster, which read them there.
"""

from dataclasses import fields, replace
from operator import attrgetter

from agent.foundation.signer_interface import Signer
from agent.foundation.state_machine_interface import NEVER
from agent.logic.membership.events import LocalChanged
from agent.logic.membership.own_model_list import OwnModelList
from agent.logic.membership.settings import SMALL_SITES, Settings
from agent.wire.limits import RUMOR_BYTES_MAX, SERVING_PER_RECORD_MAX
from agent.wire.membership_records import INVENTORY_DIGEST_BYTES, STATEMENTS, InventoryHead, Served, Signed, SiteRecord
from agent.wire.model_inventory import is_long

SEQUENCE_MAX = 2**63 - 1
LENGTH_BYTES = 1
"""MessagePack needs one more byte for the length if it exceeds 255."""
_CONTENT = attrgetter(*(field.name for field in fields(SiteRecord) if field.name not in ("sequence", "coordinate")))
"""Everything in a record except its sequence and coordinate."""
_NO_CHANGES = InventoryHead(bytes(INVENTORY_DIGEST_BYTES), b"")


class OwnRecord:
    """This site's current record, signed, and the changes to publish next."""

    def __init__(self, record: SiteRecord, signer: Signer, settings: Settings, now: float) -> None:
        """``record`` is the first one since the start: sequence = incarnation = boot epoch << 32."""
        self._signer, self._settings = signer, settings
        self._published_at = now
        self._load_at = float("-inf")
        self.due_at = NEVER
        """When to publish the changes."""
        self._minor_at = NEVER
        self._sites, self._has_older = 1, False
        self.load, self.catalog = record.load, record.catalog
        """Current values, which the record may not have."""
        self._wanted = record
        self._serving = self.serving = record.serving
        """All models served or refused here: current state, and as last published."""
        self.inventory = OwnModelList()
        self.record = record
        self.signed = self._sign(record)

    def change(self, change: LocalChanged, now: float) -> None:
        """Take a change, to be published at ``due_at``."""
        wanted = self._wanted
        self._wanted = replace(
            wanted,
            status=wanted.status if change.status is None else change.status,
            endpoint=wanted.endpoint if change.endpoint is None else change.endpoint,
            capacity=wanted.capacity if change.capacity is None else change.capacity,
            trials=wanted.trials if change.trials is None else change.trials,
            closed=wanted.closed if change.closed is None else change.closed,
            addresses=wanted.addresses if change.addresses is None else change.addresses,
            homes=wanted.homes if change.homes is None else change.homes,
            settings=wanted.settings if change.settings is None else change.settings,
            link_ms=wanted.link_ms if change.link_ms is None else change.link_ms,
            relay_in=wanted.relay_in if change.relay_in is None else change.relay_in,
            is_restarting=wanted.is_restarting or change.is_restarting,
        )
        if change.sends_alerts is not None:
            self._wanted = replace(self._wanted, sends_alerts=change.sends_alerts)
        if change.serving is not None:
            self._serving = change.serving
        if change.load is not None:
            self.load = change.load
        if change.catalog is not None:
            self.catalog = change.catalog
        self._schedule(now)

    def resize(self, sites: int, now: float, *, has_older: bool) -> None:
        """Take the size of the cluster, and whether a member lacks ``Capability.DIGESTS``."""
        before = self._has_vitals
        self._sites, self._has_older = sites, has_older
        if self._has_vitals != before:
            self._schedule(now)

    @property
    def minor_pause_s(self) -> float:
        """How long a minor change waits; 0 in a small cluster.

        It differs by site, so that they do not publish together.
        """
        if self._sites <= SMALL_SITES:
            return 0.0
        return self._settings.minor_pause_s * self._sites * (0.5 + self.record.site[-1] / 256)

    @property
    def _has_vitals(self) -> bool:
        return self._has_older and self._sites <= SMALL_SITES

    def _schedule(self, now: float) -> None:
        minor_at, self._minor_at = self._minor_at, NEVER
        if self._is_urgent():
            self.due_at = max(now, self._published_at + self._settings.record_interval_s)
        elif not self._is_notable():
            self.due_at = NEVER
        elif self._wanted.trials != self.record.trials or not self.minor_pause_s:
            self.due_at = max(now, self._load_at + self._settings.load_interval_s)
        else:
            self.due_at = self._minor_at = min(minor_at, now + self.minor_pause_s)

    def publish(self, now: float) -> None:
        """Make and sign a record with all changes."""
        if self._wanted.trials != self.record.trials or self._serving != self.serving:
            self._load_at = now
        if self._load() != self.record.load:
            self._load_at = now
        minor = self.record.minor + 1 if self._minor_at != NEVER else 0
        self._make_record(self.record.sequence + 1, self.record.incarnation, now, minor)

    def _load(self) -> float:
        return self.load if self._has_vitals else 0.0

    def refute(self, above: int, now: float) -> None:
        """Raise the incarnation above ``above`` and above every sequence used so far."""
        sequence = max(self.record.sequence, above) + 1
        assert sequence <= SEQUENCE_MAX, "2**32 records in one boot"
        self._make_record(sequence, sequence, now)

    def move(self, coordinate: bytes, now: float) -> bool:
        """Set a new coordinate; False if no record was made for it because one is due anyway."""
        self._wanted = replace(self._wanted, coordinate=coordinate)
        if self.due_at != self._minor_at:
            return False
        record = self.record
        self._make_record(record.sequence + 1, record.incarnation, now, record.minor + 1)
        return True

    def leave(self, now: float) -> None:
        """Make the last record, which says that this site has left."""
        self._wanted = replace(self._wanted, status="left")
        self.refute(self.record.sequence, now)

    def _make_record(self, sequence: int, incarnation: int, now: float, minor: int = 0) -> None:
        record = replace(
            self._wanted,
            sequence=sequence,
            incarnation=incarnation,
            serving=self._serving[:SERVING_PER_RECORD_MAX],
            inventory=None,
            load=self._load(),
            catalog=self.catalog,
            minor=minor,
        )
        if len(STATEMENTS.pack(record)) > RUMOR_BYTES_MAX:  # a few dozen language models
            plain = [Served(served.key, served.service_us, served.is_refused) for served in record.serving]
            record = replace(record, serving=tuple(plain))
        is_cut = is_long(self._serving) or len(STATEMENTS.pack(record)) > RUMOR_BYTES_MAX
        self.inventory.update(self._serving if is_cut else ())
        if is_cut:
            while (room := _room(record)) < 0 and record.serving:  # long addresses leave less
                record = replace(record, serving=record.serving[:-1])
            if room < 0:  # the mesh needs all other fields, and clients can use other sites meanwhile
                record = replace(record, public_url="")
                room = _room(record)
            record = replace(record, inventory=self.inventory.head(room))
        self.serving = self._serving
        self.record = record
        self._wanted = replace(record, public_url=self._wanted.public_url)
        self.signed = self._sign(record)
        self._published_at, self.due_at, self._minor_at = now, NEVER, NEVER

    def _sign(self, record: SiteRecord) -> Signed:
        body = STATEMENTS.pack(record)
        return Signed(body, self._signer.sign(body))

    def _is_urgent(self) -> bool:
        now, wanted = self.record, self._wanted
        return (
            now.status != wanted.status
            or now.endpoint != wanted.endpoint
            or now.capacity != wanted.capacity
            or (self._has_vitals and now.catalog != self.catalog)
            or now.closed != wanted.closed
            or now.addresses != wanted.addresses
            or now.link_ms != wanted.link_ms
            or now.homes != wanted.homes
            or now.relay_in != wanted.relay_in
            or now.sends_alerts != wanted.sends_alerts
            or now.settings != wanted.settings
            or _models(self.serving) != _models(self._serving)
            or _stages(now) != _stages(wanted)
        )

    def _is_notable(self) -> bool:
        if abs(self._load() - self.record.load) >= self._settings.load_step:
            return True
        if self._wanted.trials != self.record.trials:  # rare: counts are rounded to powers of two
            return True
        pairs = zip(self.serving, self._serving, strict=True)
        return any(self._is_slower_or_faster(before, after) for before, after in pairs)

    def _is_slower_or_faster(self, published: Served, current: Served) -> bool:
        change = abs(current.service_us - published.service_us)
        return change > self._settings.service_step * max(1, published.service_us)


def _room(record: SiteRecord) -> int:
    """Bytes that are left for the latest changes of the model list."""
    size = len(STATEMENTS.pack(replace(record, inventory=_NO_CHANGES)))
    return RUMOR_BYTES_MAX - size - LENGTH_BYTES


def is_quiet(before: SiteRecord, after: SiteRecord) -> bool:
    """Whether all changes were minor; such a record spreads by syncs and not as a rumor."""
    if after.minor:
        return after.sequence - after.minor <= before.sequence
    return bool(_CONTENT(before) == _CONTENT(after))


def _stages(record: SiteRecord) -> list[tuple[bytes, int]]:
    """Stages of the rollouts, without the request counts."""
    return [(trial.rollout, trial.stage) for trial in record.trials]


def _models(serving: tuple[Served, ...]) -> list[tuple[bytes, bool, int, bool, int]]:
    """Which models are served, refused or failing, on which devices and with which context, without their run times."""
    return [
        (served.key, served.is_refused, served.device, served.is_failing, served.context_tokens) for served in serving
    ]
