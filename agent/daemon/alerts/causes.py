"""Collects what is wrong at this site, and which others are gone, for ``agent.site.alerts.alerts``.

Most of it is what ``atoll doctor`` finds in the agent.
"""

import asyncio
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from cryptography import x509

from agent.config.settings import SiteSettings
from agent.daemon.admin_context import AdminContext
from agent.daemon.core.site_names import name_of
from agent.daemon.core.store_queries import read_meta
from agent.daemon.health.doctor import AdminDoctor
from agent.drivers.hardware.nvml import read_nvml
from agent.drivers.network.gateway_certificate import SERVED_DAYS_MIN
from agent.drivers.system.clock import monotonic_s, wall, wall_s
from agent.foundation.database_write_requests import Put
from agent.foundation.disk_space import fills_up
from agent.foundation.errors import AtollError
from agent.foundation.text_file_encoding import plain_pem
from agent.hardware.expected_gpu_count import KnownGpus
from agent.hardware.undervoltage import is_undervolted
from agent.site.alerts.alerts import ELSEWHERE, MESH, Cause, gone
from agent.site.site import Site
from agent.wire.gateway_control_messages import model_key
from agent.wire.membership_records import Stage

APART: Final = frozenset({"models", "alerts", "outbound calls", "restart", "rollout"})
"""Checks that are not causes: each model is one of its own, alerts cannot tell that they fail, a site that cannot be
called says so itself, a restart is the operator's own plan, and a rollout is told where it failed."""
NORMAL: Final = frozenset({"inbound calls", "gossip", "homes", "older sites"})
"""Checks whose advice is no cause: a site behind NAT has it for good."""
OF_ALL: Final = (
    "identity",
    "issuer ",
    "limit of catalog",
    "limit of groups",
    "limit of sites",
    "limit of tokens for",
    "limit of trust",
    "trust log fork",
)
"""How checks begin that fail at all sites at once."""
SEVERAL: Final = frozenset(
    {"audit log", "code of models", "fallback", "fleet settings", "model servers", "trainers", "upgrade"}
)
"""Checks that may fail for several reasons at once; each is a cause."""
_HEAD: Final = re.compile(r"[:;,] ")
HOT_C: Final = 95.0
"""For machines whose hardware profile has no limits; processors slow down at about 100 °C."""
REBOOT_S: Final = 240.0
"""Time for a site that was stopped to come back. Less than ``SETTLE_S``, as it counts anew when this site starts."""
DIPS_S: Final = 600.0
"""The voltage falls for moments only."""
GPUS_EVERY_S: Final = 300.0
GPUS_S_MAX: Final = 5.0
GPUS_KEY: Final = "gpus"
"""Row of the table ``meta``: how many there should be, and since when there are fewer."""


class Causes:
    """What is wrong, as one site sees it."""

    def __init__(self, settings: SiteSettings, parts: AdminContext, doctor: AdminDoctor) -> None:
        self._settings, self._parts, self._doctor = settings, parts, doctor
        self._gpus: KnownGpus | None = None
        self._gpu_problem, self._gpus_at = "", float("-inf")
        self._dipped_at = float("-inf")

    async def find(self) -> list[Cause]:
        """Everything that is wrong now."""
        parts = self._parts
        found = from_checks(await self._doctor.doctor())
        failed = parts.site.site_blobs.rollouts.rollback_reasons((Stage.FAILED, Stage.ALONE))
        troubles = parts.models.troubles().items()
        found += refused_models(
            parts.site, {name: why for name, why in troubles if not any(f" {name} " in text for text in failed)}
        )
        found += [
            Cause.of(
                f"rollout {text.partition(': ')[0]}", text, "atoll rollout status says more; publish a better version"
            )
            for text in failed
        ]
        away = [one.site for one, _ in parts.renewing.away()]
        found += gone_sites(parts.site, away, monotonic_s())
        await self._look_at_gpus()
        if self._gpu_problem:
            fix = "look at `nvidia-smi` and `dmesg`; a lost GPU comes back with a restart of the machine, if it is not broken"
            found.append(Cause.of("gpu", f"a GPU is lost: {self._gpu_problem}", fix))
        return found + await asyncio.to_thread(lambda: [*self._of_machine()])

    def _of_machine(self) -> Iterator[Cause]:
        folder = self._settings.state_dir
        usage = shutil.disk_usage(folder)
        if fills_up(usage.free, usage.total):
            text = f"the disk fills up: {usage.free / 1e9:.1f} of {usage.total / 1e9:.0f} GB are free at {folder}"
            fix = "`atoll blobs list` shows what models take, and `atoll model retire MODEL:VERSION` lets old ones go"
            yield Cause.of("disk", text, fix)
        sensors = self._parts.sensors
        hottest_c = sensors.temperature_c
        if sensors.limited_c is None and hottest_c is not None and hottest_c >= HOT_C:
            fix = "clean fans and filters, and cool the room"
            yield Cause.of("heat", f"the machine is too hot: {hottest_c:.0f} °C", fix)
        if is_undervolted():
            self._dipped_at = monotonic_s()
        if monotonic_s() - self._dipped_at < DIPS_S:
            text = "the voltage is too low: the power supply or its cable is too weak"
            yield Cause.of("voltage", text, "use the supply that the board's maker names, and a short cable")
        if (path := self._settings.listen.http_certificate) is not None:
            try:
                end = x509.load_pem_x509_certificate(plain_pem(path.read_bytes())).not_valid_after_utc
            except (OSError, ValueError):
                return  # the gateway tells it
            if (left := end - wall()).days < SERVED_DAYS_MIN:
                text = f"the certificate for applications ends in {left.days} days: {path}"
                yield Cause.of("served certificate", text, "renew it; the file is read again when it changes")

    async def _look_at_gpus(self) -> None:
        """Count the GPUs now and then, and at once again when one is missing."""
        store = self._parts.store
        if self._gpus is None:
            count, since_s = str(await read_meta(store, GPUS_KEY) or "0 0").split()
            self._gpus = KnownGpus(int(count), float(since_s))
        if not (self._gpus.count or self._parts.hardware.gpus):
            self._gpu_problem = ""  # a GPU that was taken out is forgotten after a while
            return
        if not self._gpu_problem and monotonic_s() - self._gpus_at < GPUS_EVERY_S:
            return
        self._gpus_at = monotonic_s()
        reading = await asyncio.to_thread(read_nvml, GPUS_S_MAX)
        known = self._gpus.seen(len(reading.gpus), wall_s())
        there = f"{len(reading.gpus)} of {known.count} are there"
        # None is lost where none was ever counted: the driver is missing, or the GPU is an integrated one.
        problem = reading.problem if known.count else ""
        self._gpu_problem = problem or (there if known.missing_since_s else "")
        if known != self._gpus:
            self._gpus = known
            value = f"{known.count} {known.missing_since_s}"
            try:
                await store.commit((Put("meta", {"key": GPUS_KEY, "value": value}),))
            except AtollError:
                return  # the disk has a cause of its own


def from_checks(rows: Sequence[Mapping[str, Any]]) -> list[Cause]:
    """A cause for each problem, and each piece of advice, of the doctor."""
    found = []
    for row in rows:
        check, evidence = row["check"], row["evidence"]
        if check in APART or (row["ok"] and (check in NORMAL or not row["mend"])):
            continue
        key = f"{check} {_HEAD.split(evidence)[0]}" if check in SEVERAL else check
        text = evidence if check in SEVERAL or check.startswith("hardware: ") else f"{check}: {evidence}"
        found.append(Cause.of(key, text, row["mend"], MESH if check.startswith(OF_ALL) else ""))
    return found


def refused_models(site: Site, troubles: Mapping[str, str]) -> list[Cause]:
    """Models that are not served, by ``name:version``; one that several sites refuse is told by the first of them."""
    before = {
        key
        for one in site.swim.members().values()
        if one.state == "alive" and one.site < site.me
        for key in one.refused
    }
    return [
        Cause.of(
            f"model {name}",
            f"the model {name} is not served here: {why}",
            "atoll model list",
            ELSEWHERE if before and model_key(*name.split(":", 1)) in before else "models",
        )
        for name, why in troubles.items()
    ]


def gone_sites(site: Site, away: Sequence[Any], now: float) -> list[Cause]:
    """Sites that nobody hears; ``away``: those with expired certificates.

    A site says goodbye at every shutdown, also if its machine then fails to boot. So that only gives it more time.
    """
    dead = [
        one.site
        for one in site.swim.members().values()
        if one.state == "dead" or (one.state == "left" and now - one.changed_at >= REBOOT_S)
    ]
    every = dict.fromkeys((*dead, *away))
    return [gone(one, name_of(site, one)) for one in every if not site.identities.is_gone(one)]
