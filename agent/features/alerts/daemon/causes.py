"""Collects what is wrong at this site, and which others are gone, for ``agent.features.alerts.logic.alerts``.

Most causes are findings of the features. The rest need the disk or the GPU's driver, so they are looked for only here.
"""

import asyncio
import shutil
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from cryptography import x509

from agent.daemon.core.feature_interface import Core
from agent.daemon.core.findings import Audience, Finding, Scope
from agent.daemon.core.site_names import name_of
from agent.daemon.core.store_queries import read_meta
from agent.daemon.hardware.machine_sensors import MachineSensors
from agent.drivers.hardware.nvml import read_nvml
from agent.drivers.hardware.undervoltage import is_undervolted
from agent.drivers.network.gateway_certificate import SERVED_DAYS_MIN
from agent.drivers.system.clock import monotonic_s, wall, wall_s
from agent.features.alerts.logic.alerts import ELSEWHERE, MESH, Cause, gone
from agent.foundation.database_write_requests import Put
from agent.foundation.disk_space import fills_up
from agent.foundation.errors import AtollError
from agent.foundation.text_file_encoding import plain_pem
from agent.logic.hardware.expected_gpu_count import KnownGpus
from agent.logic.site.site import Site

GROUPS: Final[Mapping[Scope, str]] = {"site": "", "models": "models", "cluster": MESH, "elsewhere": ELSEWHERE}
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

    def __init__(self, core: Core, sensors: MachineSensors) -> None:
        self._settings, self._core, self._sensors = core.settings, core, sensors
        self._gpus: KnownGpus | None = None
        self._gpu_problem, self._gpus_at = "", float("-inf")
        self._dipped_at = float("-inf")

    async def find(self) -> list[Cause]:
        """Everything that is wrong now."""
        found = [cause_of(finding) for finding in self._core.findings(Audience.ALERTS) if finding.needs_attention]
        found += gone_sites(self._core.site, [identity.site for identity, _ in self._core.away()], monotonic_s())
        await self._look_at_gpus()
        if self._gpu_problem:
            fix = (
                "look at `nvidia-smi` and `dmesg`; a lost GPU comes back with a restart of the machine, "
                "if it is not broken"
            )
            found.append(Cause.of("gpu", f"a GPU is lost: {self._gpu_problem}", fix))
        return found + await asyncio.to_thread(lambda: [*self._of_machine()])

    def _of_machine(self) -> Iterator[Cause]:
        folder = self._settings.state_dir
        usage = shutil.disk_usage(folder)
        if fills_up(usage.free, usage.total):
            text = f"the disk fills up: {usage.free / 1e9:.1f} of {usage.total / 1e9:.0f} GB are free at {folder}"
            fix = "`atoll blobs list` shows what models take, and `atoll model retire MODEL:VERSION` lets old ones go"
            yield Cause.of("disk", text, fix)
        hottest_c = self._sensors.temperature_c
        if self._sensors.limited_c is None and hottest_c is not None and hottest_c >= HOT_C:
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
        store = self._core.store
        if self._gpus is None:
            count, since_s = str(await read_meta(store, GPUS_KEY) or "0 0").split()
            self._gpus = KnownGpus(int(count), float(since_s))
        if not (self._gpus.count or self._core.hardware.gpus):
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


def cause_of(finding: Finding) -> Cause:
    """The cause of an alert about this finding."""
    text = finding.evidence if finding.alert_key else f"{finding.name}: {finding.evidence}"
    cause = Cause.of(finding.alert_key or finding.name, text, finding.remedy, GROUPS[finding.scope])
    return replace(cause, origins=finding.origins)


def gone_sites(site: Site, away: Sequence[Any], now: float) -> list[Cause]:
    """Sites that nobody hears; ``away``: those with expired certificates.

    A site says goodbye at every shutdown, also if its machine then fails to boot. So that only gives it more time.
    """
    dead = [
        member.site
        for member in site.swim.members().values()
        if member.state == "dead" or (member.state == "left" and now - member.changed_at >= REBOOT_S)
    ]
    every = dict.fromkeys((*dead, *away))
    return [gone(site_id, name_of(site, site_id)) for site_id in every if not site.identities.is_gone(site_id)]
