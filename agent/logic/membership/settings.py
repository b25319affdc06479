"""All parameters of membership, derived from the kind of link and the number of sites.

The values start from memberlist's LAN and WAN profiles; the docstrings give the reason for each
difference. All durations are in seconds. Except with ``lan``, timeouts grow with the measured round trips.
"""

import math
from dataclasses import dataclass, field, replace
from typing import Self

SLOW_SILENCE_S, SLOW_ISOLATION_S = 40.0, 60.0
"""``silence_s`` and ``isolation_s`` where answers are expected every ``watch_interval_s`` only."""
METERED_SYNC_S = 1800.0
"""Mean time between state syncs over a metered link: each costs some ten kilobytes."""
DISTANT_SYNC_S = 600.0
"""Mean time between routine state syncs with distant members. Probes show sooner if views or catalogs differ."""
DISTANT_PATIENCE_S = 3.0
"""Further time for the ack of a distant member. Mobile links often stall, and a call to check costs 30 probes."""
SMALL_SITES = 16
"""Up to this size, a rumor is cheap and reaches everybody at once. Timeouts are never shorter than for this size."""


@dataclass(frozen=True, slots=True)
class Settings:
    """How fast to probe, gossip, suspect and retry; made by ``auto``, ``lan``, ``wan`` or ``metered``."""

    probe_interval_s: float
    """One protocol period (SWIM section 3.1) at full health; a ping and an ack cost 180 B."""
    probe_timeout_s: float
    """Timeout of a direct ping before any round trip was measured, and its upper limit at health
    0."""
    probe_timeout_min_s: float
    """Lower limit of that timeout, because a busy process answers late."""
    indirect_timeout_s: float
    """Timeout of indirect probes, after that of the direct ping."""

    suspicion_min_s: float
    """Time to refute once enough members accuse; ``suspicion_growth_s`` is added for larger clusters.

    Probe plus suspicion must last longer than the longest tolerated stall (4 s on a LAN)."""
    suspicion_growth_s: float
    """Added for each factor of ten in cluster size, because a refutation takes longer to spread."""

    isolation_s: float
    """Time without any answer after which this site reports that it is isolated."""
    silence_s: float
    """Time without any answer after which it probes several members at once."""
    ask_again_s: float = field(default=1.0, kw_only=True)
    """Time between such probes."""
    sync_interval_s: float
    """Mean time between state syncs with a random member, up to 64 sites."""
    quiet_sync_s: float = field(default=0.0, kw_only=True)
    """The same where no member has come or gone, and no catalog has changed, for a while: there is little to repair."""

    distant_probe_interval_s: float = field(default=0.0, kw_only=True)
    """The protocol period for distant members; 0: no member counts as distant."""

    has_fixed_timeouts: bool = field(default=False, kw_only=True)
    """The operator has said that this is a LAN, so round trips are only shown, and late answers count as failures."""

    is_metered: bool = False
    """Traffic of this site costs money: other sites contact it only when they must."""
    watch_interval_s: float = 30.0
    """Time between two probes of a member on a metered link. One other site makes them for all."""

    gossip_interval_s: float = 0.2
    gossip_fanout: int = 5
    """Members that get a rumor at once; one such wave misses a member with probability e^-5."""
    rumor_loss: float = 0.1
    rumor_misses: float = 0.005
    """Rumors are sent so often that with packet loss ``rumor_loss`` the probability that any member
    misses one stays below this (Demers et al. 1987, section 1.4: if each of n sites pushes a rumor
    m times, all but ``n * e^-m`` hear of it)."""
    rumor_sent_max: int = 1000
    """A site on a metered link tells few members, who tell the others."""
    accusation_rumors_max: int = 4096
    """Accusations waiting to be gossiped: three against each of a third of ``MEMBERS_MAX``. A site
    that misses some probes for itself."""
    record_rumors_max: int = 64
    """Records waiting to be gossiped. If more members have news at once (a large cluster starts, a
    partition heals), a state sync is far cheaper and is run early."""
    seen_max: int = 1024
    """Statements remembered so that duplicates need no decoding and no signature check."""
    burst: int = 64
    """Members told directly when news cannot wait for gossip (leaving, resuming after a stall)."""

    indirect_probes: int = 3
    """k of SWIM section 3.1."""
    probes_max: int = 64
    """Limit for open probes, and separately for open relays."""
    accusers_needed: int = 3
    """Distinct accusers needed to declare a member dead, if that many others are alive."""
    confirmers: int = 6
    """Expected number of members that probe a suspect after its first accusation; bounds the load
    on it."""
    confirm_after_s: float = 2.0
    """Time after which a suspect with too few accusers is probed directly: either we missed its
    refutation, or the others did not notice its silence."""
    refused_suspicion_s: float = 1.0
    """Time to refute when two accusers saw the port refused: the host is up, the process is
    gone."""
    refused_retry_s: float = 0.15
    """A refused port counts if it is refused again after this time; the process may be
    restarting."""
    book_grace_s: float = 10.0
    """After a start, members known only from the peer book are not accused for so long: after a
    power cut all sites start, some later than others."""
    settle_s: float = 8.0
    """Time in which a site behind NAT finds its homes, after it or they have started.

    Until the site first answers, its silence proves nothing for this long.
    """
    health_max: int = 8
    """S of Lifeguard section 4.1: probes slow down to at most ``1 + S`` times their interval."""

    lag_tolerance_s: float = 0.5
    """If a wake-up comes later than this, the process was stalled, and missing answers prove
    nothing."""
    recovery_interval_s: float = 5.0
    """Interval between tries of lost members."""
    recovery_fast_s: float = 0.2
    """The same for ``recovery_fast_for_s`` after one came back, so that partitions heal at once."""
    recovery_fast_for_s: float = 3.0
    retry_cap_max_s: float = 60.0
    """Longest back-off for a dead member in a large cluster; retries never stop."""
    retry_cap_min_s: float = 10.0
    """The same in a small cluster, where fewer sites share the retries."""
    retry_left_cap_s: float = 600.0
    """Longest back-off for a member that left; it announces its own return."""

    sync_spacing_s: float = 5.0
    """Least time between two syncs with one member, except periodic ones."""
    sync_timeout_s: float = 30.0
    """Time after which a sync without a reported end no longer counts as running."""
    syncs_max: int = 4
    sync_burst: int = 8
    sync_refill_s: float = 2.0
    """The budget of syncs, each of which may need a TLS handshake: after the first burst, one sync per this time."""
    catalog_jitter_s: float = 0.005
    """Random delay, per site of the cluster, of the sync with an older site whose record announces a new
    catalog, so that not all call it at once."""
    catalog_spacing_s: float = 1.0
    catalog_backoff_max_s: float = 60.0

    record_interval_s: float = 0.2
    """Least time between two records of this site."""
    load_interval_s: float = 2.0
    """Least time between two records that change only measurements, in a small cluster."""
    minor_pause_s: float = 5.0
    """The delay of such records in a larger cluster, per site, so that their total rate is the same at any size."""
    load_step: float = 0.1
    """Smaller changes of a member's load are ignored."""
    service_step: float = 0.25
    """Relative change of a run time that is published."""

    @classmethod
    def auto(cls) -> Self:
        """As ``lan`` among near members, and sparing with those that are measured to be distant."""
        # Through a home, a site's own probe and one by another cost it about 900 B, so this takes 0.3 GB a month.
        return replace(cls.lan(), distant_probe_interval_s=8.0, has_fixed_timeouts=False)

    @classmethod
    def lan(cls) -> Self:
        """For links of a few milliseconds."""
        return cls(
            # 0.75 s, not 1 s: every second probe goes to the ring successor (see ``probe_order_and_tracking``).
            probe_interval_s=0.75,
            probe_timeout_s=0.5,
            probe_timeout_min_s=0.2,
            indirect_timeout_s=0.5,
            suspicion_min_s=3.1,
            suspicion_growth_s=0.3,
            isolation_s=4.0,
            silence_s=2.0,
            sync_interval_s=15.0,
            has_fixed_timeouts=True,
        )

    @classmethod
    def wan(cls) -> Self:
        """For links between regions: round trips up to a second, loss, slow refutations."""
        return cls(
            probe_interval_s=1.0,
            probe_timeout_s=1.5,
            probe_timeout_min_s=0.3,
            indirect_timeout_s=1.5,
            suspicion_min_s=10.0,
            suspicion_growth_s=2.0,
            isolation_s=4.5,
            # Longer than a protocol period and a round trip, or every period would count as silent.
            silence_s=2.0,
            sync_interval_s=30.0,
            quiet_sync_s=300.0,
            gossip_interval_s=0.5,
            confirm_after_s=6.0,
            refused_suspicion_s=2.0,
            refused_retry_s=0.5,
        )

    @classmethod
    def metered(cls) -> Self:
        """For links that are paid by volume: a site that idles takes about 2 MB a day.

        It notices within minutes, not seconds, that it is cut off.
        """
        return replace(
            cls.wan(),
            is_metered=True,
            probe_interval_s=30.0,
            # The same as for a site that knows only members on metered links.
            silence_s=SLOW_SILENCE_S,
            isolation_s=SLOW_ISOLATION_S,
            ask_again_s=20.0,
            sync_interval_s=METERED_SYNC_S,
            recovery_interval_s=60.0,
            retry_cap_min_s=1800.0,
            retry_cap_max_s=1800.0,
            load_interval_s=60.0,
            rumor_sent_max=3,
        )

    def suspicion_floor_s(self, sites: int) -> float:
        """Time to refute in a cluster of this size."""
        return self.suspicion_min_s + self.suspicion_growth_s * math.log10(max(sites, SMALL_SITES))

    def transmissions(self, sites: int) -> int:
        """How often each site sends a rumor in a cluster of this size."""
        needed = math.ceil(math.log(max(sites, 1) / self.rumor_misses) / (1 - self.rumor_loss))
        return min(needed, self.rumor_sent_max)

    def retry_cap_s(self, sites: int) -> float:
        """Longest back-off for a dead member in a cluster of this size."""
        return min(self.retry_cap_max_s, max(self.retry_cap_min_s, 2.0 * sites))

    def sync_period_s(self, sites: int) -> float:
        """Mean time between periodic syncs.

        It rises above 64 sites, so that the cluster's total cost does not grow with the square of its size.
        """
        stretch = 1 + max(0, math.ceil(math.log2(max(sites, 1) / 64)))
        return self.sync_interval_s * stretch
