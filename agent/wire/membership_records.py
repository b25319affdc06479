"""Signed statements of sites about themselves and others.

A ``SiteRecord`` is signed by the site it describes, an ``Accusation`` by the accuser, and both are
passed on unchanged, so no site can speak for another. Jurisdiction, region, tier and roles are not
here but in the certificate signed by an issuer (``CertificateChain``).
"""

from enum import IntEnum, IntFlag
from typing import Annotated, Literal

from agent.foundation.frozen_struct import Struct
from agent.foundation.ids import SiteId
from agent.wire.limits import (
    ADDRESSES_MAX,
    HOMES_MAX,
    NAME_CHARS_MAX,
    PUBLIC_URL_CHARS_MAX,
    RELAY_PLACES_MAX,
    RUMOR_BYTES_MAX,
    SERVING_PER_RECORD_MAX,
    SETTINGS_PER_SITE_MAX,
    SETTINGS_PROGRESS_BYTES,
    TRIALS_PER_RECORD_MAX,
    TRUST_ENTRIES_MAX,
    TRUST_ENTRY_BYTES_MAX,
)
from agent.wire.messagepack_codec import AtMost, Length, Range, Tagged, omitted

Identifier = Annotated[bytes, Length(32)]
Site = Annotated[SiteId, Length(32)]
Counter = Annotated[int, Range(0, 2**63 - 1)]
Port = Annotated[int, Range(1, 65_535)]
Name = Annotated[str, AtMost(NAME_CHARS_MAX)]
PackedCoordinate = Annotated[bytes, AtMost(32)]
"""Network coordinate; 19 bytes now, with room for a later format."""
Signature = Annotated[bytes, Length(64)]
Der = Annotated[bytes, AtMost(2048)]
"""A certificate."""
Chain = Annotated[tuple[Der, ...], AtMost(3)]
PackedTrustLog = Annotated[tuple[Annotated[bytes, AtMost(TRUST_ENTRY_BYTES_MAX)], ...], AtMost(TRUST_ENTRIES_MAX)]
Jurisdictions = Annotated[tuple[Name, ...], AtMost(64)]
"""Allowed jurisdictions; empty means anywhere."""


class Endpoint(Struct):
    """Address of a site: ``mesh_port`` is for gossip (UDP) and calls (TCP), ``data_port`` for its gateway."""

    host: Annotated[str, AtMost(64)]
    mesh_port: Port
    data_port: Port


class Address(Struct):
    """An IP address or a DNS name, and the port there that leads to a site's mesh port."""

    host: Annotated[str, AtMost(64)]
    port: Port


Addresses = Annotated[tuple[Address, ...], AtMost(ADDRESSES_MAX)]


class Device(IntEnum):
    """What computes a model's answers at a site."""

    UNKNOWN = 0
    CPU = 1
    GPU = 2
    SPLIT = 3
    """Some layers, or some workers, are on the GPU and the others on the CPU."""
    FALLBACK = 4
    """The CPU, although the model should run on the site's GPU."""


class Served(Struct):
    """One model version that a site serves or refuses."""

    key: Annotated[bytes, Length(8)]
    """First 8 bytes of SHA-256 of ``name + ":" + version``."""
    service_us: Counter
    """Typical run time here in microseconds, without waiting."""
    is_refused: bool = False
    """The site has the model but does not serve it; it gives the reason itself."""
    prompt_token_us: Counter = omitted(0)
    """Time that a language model takes to read a token. Its ``service_us`` is for a standard request
    (``agent.logic.serving.token_cost``)."""
    answer_token_us: Counter = omitted(0)
    """Time to generate a token; 0 if it was not measured."""
    device: Annotated[int, Range(0, 127)] = omitted(0)
    """A ``Device``; a later release may add some."""
    is_failing: bool = omitted(False)
    """Its recent requests have failed. This is only shown: each site routes by its own requests."""
    context_tokens: Counter = omitted(0)
    """The context length of a language model here, for display. Sites up to 0.6 neither send nor read it."""


class Stage(IntEnum):
    """Progress of one site in a rollout; a site that announces none is WAITING."""

    WAITING = 0
    TRYING = 1
    """It loads or serves the new version and is being observed."""
    PASSED = 2
    ENDED = 3
    """All living sites have passed, so the previous version is no longer kept."""
    FAILED = 4
    """A gate failed here: all sites serve the previous version again."""
    STOPPED = 5
    """A gate failed at another site: this one serves the previous version again."""
    ALONE = 6
    """A gate failed here after the rollout had ended elsewhere: only this site serves the previous
    version."""
    UNABLE = 7
    """It takes no part, because it cannot serve the version or its operator has unloaded it."""


class FailedCheck(IntEnum):
    """Which gate failed."""

    NONE = 0
    REFUSED = 1
    """It cannot be loaded, answers the golden request wrongly, or is not accurate enough."""
    CRASH = 2
    ERRORS = 3
    LATENCY = 4
    INVALID = 5
    """It rejects many more requests as invalid than the previous version."""


class Condition(IntFlag):
    """What a rollout measures (``catalog/rollout_conditions.py``)."""

    ERRORS = 1
    LATENCY = 2
    LATENCY_RATIO = 4
    ACCURACY = 8
    GOLDEN = 16


ConditionBits = Annotated[int, Range(0, 2**16 - 1)]
"""A later release may add conditions."""


class Comparison(IntEnum):
    """What a site has found by comparing a rollout's version with its own (``Rollout.better_on``)."""

    NONE = 0
    """The rollout asks for no comparison, or the site runs an older release."""
    UNABLE = 1
    RUNNING = 2
    BETTER = 3
    NOT_BETTER = 4


class RolloutProgress(Struct):
    """A site's progress in one rollout; other sites continue or roll back accordingly."""

    rollout: Annotated[bytes, Length(8)]
    """``catalog.rollout.rollout_id``."""
    stage: Stage
    requests: Annotated[int, Range(0, 2**32 - 1)] = omitted(0)
    """Requests to the new version here since the start; rounded down to a power of two until its rollout is over."""
    errors: Annotated[int, Range(0, 2**32 - 1)] = omitted(0)
    p99_ms: Annotated[int, Range(0, 2**32 - 1)] = omitted(0)
    """0: too few requests."""
    gate: FailedCheck = omitted(FailedCheck.NONE)
    is_up: bool = omitted(False)
    """While the site tries a release of the agent: it has restarted with it, and serves again."""
    comparison: Comparison = omitted(Comparison.NONE)
    """Until it is ``BETTER``, the stage is ``UNABLE``, so that no site waits for this one."""
    has_window: bool = omitted(False)
    """It begins only in a maintenance window. Until then the stage is ``UNABLE``, for the same reason."""
    window_at_s: Annotated[int, Range(0, 2**37)] = omitted(0)
    """Unix time of the window that it waits for; 0: not told."""
    is_withheld: bool = omitted(False)
    """``comparison`` says nothing, because the samples have a residency."""
    measured: ConditionBits = omitted(0)
    """The conditions that it has measured; after a failure here, only the one that failed. Not sent before 0.5."""
    is_held: bool = omitted(False)
    """It waits until some site has measured a condition: ``TRYING``, or ``UNABLE`` if it may not serve until then."""
    is_volunteer: bool = omitted(False)
    """It can measure what the sites before it cannot, so it offers to begin before its wave, or has done so."""

    @property
    def waits_for_window(self) -> bool:
        """Whether it joins the waves later."""
        return self.has_window and self.stage is Stage.UNABLE


INVENTORY_DIGEST_BYTES = 16
INVENTORY_ENTRY_BYTES = 9
INVENTORY_CHANGES_MAX = 24
"""Only as many as fit are sent; there are usually fewer in the 0.2 s between two records."""


class InventoryHead(Struct):
    """Digest and latest changes of a model list that is too long for the record (``wire/model_inventory.py``)."""

    digest: Annotated[bytes, Length(INVENTORY_DIGEST_BYTES)]
    changes: Annotated[bytes, AtMost(INVENTORY_ENTRY_BYTES * INVENTORY_CHANGES_MAX)]
    """The latest changed entries, newest first."""


class InboundBlock(IntFlag):
    """Why others cannot call a site; any flag of a later version means that too."""

    MESH = 1
    """Its mesh port accepts no connections."""
    DATA = 2
    """Its data port, for requests and blobs, accepts no connections."""
    CLOCK = 4
    """Its clock or its certificate is wrong."""
    BY_CHOICE = 8
    """It listens at no port for other sites; ``MESH`` and ``DATA`` are set as well."""


class Feature(IntFlag):
    """What a site's machine has or its operator allows. What its release can do is a ``Capability``.

    Only 2048 is free: releases 0.2 to 0.4 reject a record with a bit above 32768.
    """

    RELAY = 2
    """Its operator lets it be a home and a relay."""
    LLAMA_SERVER = 32
    """It has llama.cpp's ``llama-server``, with which it serves GGUF files as they are."""
    VLLM = 256
    SGLANG = 512
    TRANSFORMERS_SERVE = 1024
    """Its operator has named these engines."""
    LAUNCHER = 8192
    """It trains on the hosts of an engine, so its rounds may wait in a queue."""

    # Releases before 0.5 announce their capabilities with these. Only ``capability_levels.supports`` reads them.
    ONE_PORT = 1
    DIGESTS = 4
    JOBS = 8
    LONG_LISTS = 16
    SETTINGS = 64
    PRIVACY = 128
    FINE_TREES = 4096
    STANDING_JOBS = 16384
    STANDING_TREES = 32768


class SiteRecord(Struct):
    """A site's signed description of itself.

    ``sequence`` rises with every record, also across restarts (its high 32 bits are the boot
    epoch). ``incarnation`` is the sequence at which the site last started or refuted an accusation;
    only the site itself raises it (SWIM section 4.2).
    """

    site: Site
    sequence: Counter
    boot_epoch: Annotated[int, Range(0, 2**32 - 1)]
    incarnation: Counter
    status: Literal["alive", "draining", "left"]
    endpoint: Endpoint
    load: Annotated[float, Range(0.0, 1e6)]
    """As in ``Vitals``. With ``Capability.DIGESTS`` it is 0, except in a small cluster with older sites."""
    capacity: Annotated[float, Range(0.0, 1e9)]
    """Relative computing power (from the hardware profile), used as a weight; > 0 if it takes
    work."""
    serving: Annotated[tuple[Served, ...], AtMost(SERVING_PER_RECORD_MAX)]
    catalog: Annotated[bytes, Length(8)]
    """As in ``Vitals``. With ``Capability.DIGESTS`` it may be outdated."""
    coordinate: PackedCoordinate = omitted(b"")
    """Network coordinate (``membership/coordinates.py``); empty: unknown."""
    mark: Annotated[bytes, AtMost(8)] = omitted(b"")
    """Random, new at each start. Two marks with one boot epoch mean that two processes use one
    key."""
    trials: Annotated[tuple[RolloutProgress, ...], AtMost(TRIALS_PER_RECORD_MAX)] = omitted(())
    """Rollouts in which the site takes part."""
    inventory: InventoryHead | None = omitted(None)
    """Set if there are more models than fit into ``serving``; older sites only see those."""
    closed: Annotated[int, Range(0, 255)] = omitted(0)
    """Why others cannot call the site (``InboundBlock``); 0: they can."""
    is_metered: bool = omitted(False)
    """Its traffic costs money, so others contact it only when they must."""
    sends_alerts: bool = omitted(False)
    """True if the site alerts its operator when another site is gone; only the first such site needs to do so."""
    features: Annotated[int, Range(0, 2**16 - 1)] = omitted(0)
    """See ``Feature``."""
    addresses: Addresses = omitted(())
    """Where others can call the site, the best first; empty: at ``endpoint``, which is all that older sites know."""
    homes: Annotated[tuple[Site, ...], AtMost(HOMES_MAX)] = omitted(())
    """Relays to which the site keeps a connection, because calls or gossip do not reach it otherwise."""
    relay_in: Annotated[tuple[Name, ...], AtMost(RELAY_PLACES_MAX)] = omitted(())
    """Jurisdictions and groups, besides its own, whose relays may carry its traffic."""
    minor: Annotated[int, Range(0, 2**32 - 1)] = omitted(0)
    """Number of records in a row, up to this one, that changed only measurements. They spread by state syncs only."""
    settings: Annotated[bytes, AtMost(SETTINGS_PER_SITE_MAX * SETTINGS_PROGRESS_BYTES)] = omitted(b"")
    """Its progress with each document of settings that applies to it (``upgrades/settings_state.py``)."""
    is_restarting: bool = omitted(False)
    """It stops only to start again, so requests that no other site can answer wait for it."""
    level: Annotated[int, Range(0, 2**32 - 1)] = omitted(0)
    """Its highest ``Capability``, which this release may not know; 0 before release 0.5. Test it with ``supports``."""
    public_url: Annotated[str, AtMost(PUBLIC_URL_CHARS_MAX)] = omitted("")
    """Where applications outside the sites reach it; empty: nowhere."""
    link_ms: Annotated[int, Range(0, 2**16 - 1)] = omitted(0)
    """Round trip to its nearest member, if that is slow (``membership/link_measurement.py``); else 0."""


LOAD_PERCENT_MAX = 10**8
LoadPercent = Annotated[int, Range(0, LOAD_PERCENT_MAX)]
"""Share of a site's inference slots in use: 0 = idle, 100 = full, above = requests are waiting."""


class Vitals(Struct):
    """What changes too often for a record; a site tells it only to those that it talks to anyway."""

    load_percent: LoadPercent
    catalog: Annotated[bytes, Length(8)]
    """Digest of catalog and trust log."""
    view: Annotated[int, Range(0, 2**32 - 1)]
    """Digest of the living sites and their records, minor changes aside."""


class Accusation(Struct):
    """One site's statement that another does not answer (suspicion in SWIM).

    It counts only against this incarnation; a record with a higher one refutes it.
    """

    accuser: Site
    subject: Site
    incarnation: Counter
    is_refused: bool = False
    """The subject's host reported twice that the port is closed (ICMP port unreachable)."""


STATEMENTS = Tagged({1: SiteRecord, 2: Accusation})


class Signed(Struct):
    """A statement as the exact bytes that were signed, to be passed on unchanged."""

    body: Annotated[bytes, AtMost(RUMOR_BYTES_MAX)]
    """``STATEMENTS.pack(SiteRecord | Accusation)``; never packed again when passed on."""
    signature: Signature


class CertificateChain(Struct):
    """A site's certificate chain (DER): the site's, its issuer's; the root is not included."""

    chain: Chain
