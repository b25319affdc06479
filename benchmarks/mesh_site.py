"""A site's real control process without gateway and model worker, controlled over stdin.

Forty complete sites on two cores would mostly measure how fast Python starts 120 processes. This runs the daemon of
``atoll run`` itself (identity, SQLite with fsync, gossip, TLS server, mDNS, admin socket) without its children.
Commands, one a line:

    seed HOST     a seed address becomes known now
    watch         from now on write "rumor NAME STATUS" when another site's record says so, and
                  "catalog DIGEST COUNT" when this site's catalog has changed
    drain 0|1     change this site's own record

Run: python benchmarks/mesh_site.py CONFIG     (benchmarks/bench_mesh.py does)
"""

import asyncio
import contextlib
import os
import sys

from agent.drivers.system import memory_tuning

with memory_tuning.importing():
    memory_tuning.import_aiohttp_without_authorities()
    import agent.daemon.run as daemon
    from agent.cli.main import main as atoll
    from agent.cli.site import lifecycle
    from agent.daemon.core.feature_interface import Core
    from agent.daemon.core.state_machine_driver import Driver
    from agent.daemon.models import feature as models
    from agent.daemon.models.serving_supervisor import GatewayProcess
    from agent.foundation.ids import SiteId
    from agent.logic.site.site_events_and_effects import Discovered, DrainRequested
    from agent.wire.membership_records import Endpoint

COMMAND_BYTES_MAX = 4096


def say(text: str) -> None:
    """Write one line to the log's file descriptor."""
    os.write(2, f"{text}\n".encode())


class NoChildren(GatewayProcess):
    """Starts no process; takes commands on stdin, and reports changes of the view that the gateway would get."""

    _driver: Driver
    _last: dict[SiteId, str]
    _is_watching = False
    _catalog = b""

    def listen(self, driver: Driver) -> None:
        """Take commands from now on."""
        self._driver, self._last = driver, {}
        asyncio.get_running_loop().add_reader(0, self._command)

    def start(self) -> None:
        self.gateway_ready.set()

    async def stop(self) -> None:
        pass

    def label(self, _: object) -> None:
        pass

    def view_changed(self, _: SiteId | None) -> None:
        self.look()

    def look(self) -> None:
        """Report changed records of other sites."""
        if not self._is_watching:
            return
        site = self._driver.site
        if (digest := site.catalog.digest8) != self._catalog:
            self._catalog = digest
            say(f"catalog {digest.hex()} {len(site.catalog)}")
        for member in site.swim.members().values():
            status = member.record.status
            if self._last.get(member.site) != status:
                self._last[member.site] = status
                identity = site.identities.get(member.site)
                if identity is not None:
                    say(f"rumor {identity.claims.name} {status}")

    def _command(self) -> None:
        data = os.read(0, COMMAND_BYTES_MAX)
        if not data:
            asyncio.get_running_loop().remove_reader(0)
        for line in data.decode().splitlines():
            self._obey(self._driver, *line.split())

    def _obey(self, driver: Driver, verb: str, *more: str) -> None:
        if verb == "seed":
            driver.feed(Discovered(Endpoint(more[0], 7411, 7412), "seed"))
        elif verb == "watch":
            self._is_watching = True
            self.look()
        elif verb == "drain":
            driver.feed(DrainRequested(more[0] == "1"))


def main() -> int:
    """Run ``atoll run --config CONFIG`` with the replaced parts."""
    become_ready = vars(daemon)["_become_ready"]

    async def listen_first(core: Core, inference: NoChildren) -> None:
        inference.listen(core.driver)
        await become_ready(core, inference)

    vars(lifecycle)["_start_children"] = contextlib.nullcontext
    vars(models)["GatewayProcess"] = NoChildren
    vars(daemon)["_become_ready"] = listen_first
    return atoll(["run", "--config", sys.argv[1]])


if __name__ == "__main__":
    sys.exit(main())
