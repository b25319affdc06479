"""Keeps a copy of a site's disk out of the mesh, and has it enrolled as a site of its own.

A disk that was cloned and one that was moved look the same: both start on another machine than before. So the agent
first asks a member whether its original runs. If not, the agent goes on as the site. If the original turns up later,
``agent.logic.site.mesh.duplicate_identities`` decides between the two.

A copy serves its own applications while it waits. Its new keys lie in a folder of their own, and replace the old ones
at the first start after an admin has accepted it; until then nothing is lost.
"""

import asyncio
import logging
import shutil
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from agent.config.proxy_settings import proxy_of
from agent.config.settings import SiteSettings
from agent.config.stored_documents import FILE_NAME
from agent.daemon.core.startup_state_loading import JOIN_SEEDS, token_seeds
from agent.daemon.trust.certificate_renewal import read_book
from agent.drivers.database.store import Store
from agent.drivers.hardware.machine_identity import describe_machine, hardware_addresses
from agent.drivers.mesh.certificate_renewal_client import RenewalCalls
from agent.drivers.mesh.routes import ENROL_PATH
from agent.drivers.network.http_proxy import authority
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall
from agent.drivers.system.directory_fsync_and_listing import synced
from agent.drivers.system.keystore import JoinKeys, SiteKeys
from agent.drivers.system.machine_file import MOVES_MAX, LastMachine, read_last_machine, write_last_machine
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError
from agent.foundation.ids import SiteId
from agent.foundation.state_entries import StateFolder
from agent.logic.identity.certificates import site_id
from agent.logic.identity.enrolment.requests import EnrolReply, MachineDescription, make_request
from agent.logic.identity.join_tokens import JoinReply, check_credentials
from agent.logic.identity.trust_log import TrustLog
from agent.logic.membership.member_addresses import callable_endpoints
from agent.wire.limits import MESH_BODY_BYTES_MAX
from agent.wire.mesh_calls import Introduction
from agent.wire.messagepack_codec import pack, unpack

PROBE_S = 20.0
"""How long a site waits for an answer when it starts on another machine.

The network may still be coming up, and a member waits 15 s for a silent original.
"""
PROBE_AGAIN_S = 2.0
PLACES_MAX = 16
"""Addresses of other sites that a copy starts with; issuers' replies may add as many again."""
AGAIN_S = 20.0
"""Pause after no issuer has answered."""
REPLACED_MAX = 1000
ORIGINAL_KEYS = ("site.key", "gossip.key", "issuer.key", "issuer.new.key")

_log = logging.getLogger("atoll.joining")

Place = tuple[str, int]


class ClonedState:
    """One site's state folder, which may be a copy."""

    def __init__(self, settings: SiteSettings, keys: SiteKeys, trust: TrustLog, book: Sequence[Introduction]) -> None:
        """``book``: the stored peer book."""
        self._settings, self._keys, self._trust, self._book = settings, keys, trust, book
        self._calls = RenewalCalls(lambda: keys, proxy=proxy_of(settings.network))
        self._new_identity = settings.enrolling_dir / settings.identity_dir.name
        self._seeds = settings.seeds
        self.moves = 0
        """See ``LastMachine``."""

    @property
    def is_copy(self) -> bool:
        """Whether the site must stay out of the mesh."""
        return self._new_identity.exists()

    async def examine(self, store: Store) -> None:
        """Find out whether the folder is a copy; call it before anything is sent in the site's name."""
        self._seeds = (*await token_seeds(store), *self._seeds)
        file = self._settings.machine_file
        last, addresses = read_last_machine(file), hardware_addresses()
        self.moves = last.moves
        if last.is_other(addresses):
            self.moves = min(last.moves + 1, MOVES_MAX)
            _log.info("the state directory was last used on another machine")
            if self.is_copy or await self._original_runs():
                # A copy that waits may be copied again, and each needs keys of its own.
                shutil.rmtree(self._settings.enrolling_dir, ignore_errors=True)
                keystore.prepare_join(self._new_identity)
        if addresses and addresses != last.addresses:
            with suppress(OSError):  # a full disk must not keep the site from starting
                await asyncio.to_thread(write_last_machine, file, LastMachine(addresses, self.moves))

    async def _original_runs(self) -> bool:
        """Ask members whether the original site runs; return the first answer, or False if no member answers."""
        own = JoinKeys(self._keys.site_private, self._keys.gossip_private)

        async def probe(place: Place) -> bool:
            while True:
                try:
                    reply = await self._ask(place, own, MachineDescription(), is_probe=True)
                except AtollError:
                    await asyncio.sleep(PROBE_AGAIN_S)
                else:
                    return reply.state == "runs"

        if not (tasks := [asyncio.create_task(probe(place)) for place in self._places()]):
            return False
        done, others = await asyncio.wait(tasks, timeout=PROBE_S, return_when="FIRST_COMPLETED")
        for task in others:
            task.cancel()
        await asyncio.gather(*others, return_exceptions=True)
        return any(task.result() for task in done)

    async def enrol(self, members: Sequence[Introduction]) -> None:
        """Ask until an admin has accepted this machine, and its new identity is on disk.

        ``members``: the members known now; the peer book lacks the members that were met since the start.
        """
        self._book = (*members, *self._book)
        places, said = self._places(), ""
        machine = await asyncio.to_thread(describe_machine)
        while True:
            try:
                again_s, text = await self._ask_issuers(places, machine)
            except AtollError as error:
                again_s, text = AGAIN_S, str(error)
            if not again_s:
                return
            if text != said:
                _log.warning("this copy is not enrolled yet: %s", said := text)
            await asyncio.sleep(again_s)

    async def _ask_issuers(self, places: list[Place], machine: MachineDescription) -> tuple[float, str]:
        """Ask the issuers; return the pause until the next attempt (0 once admitted) and its reason.

        Extends ``places``.
        """
        new = await asyncio.to_thread(keystore.prepare_join, self._new_identity)
        failures = []
        for place in places:  # it may grow meanwhile
            try:
                reply = await self._ask(place, new, machine)
            except AtollError as error:
                failures.append(f"{authority(*place)}: {error}")
                continue
            places += [address for address in reply.issuers if address not in places][: 2 * PLACES_MAX - len(places)]
            if reply.credentials is not None:
                await self._keep(new, reply.credentials, (place, *reply.issuers))
                return 0.0, ""
            if reply.state != "elsewhere":
                places.insert(0, places.pop(places.index(place)))  # its acceptance will be there
                own = site_id(new.site_private.public_key()).hex()[:12]
                return reply.again_s, f"it is {reply.state} as machine {own} (atoll enrol list)"
        return AGAIN_S, "; ".join(failures[:2]) or "no issuer is known"

    async def _keep(self, new: JoinKeys, reply: JoinReply, seeds: Sequence[Place]) -> None:
        """Store the new identity and a new database; the certificate comes last."""
        site, gossip = (key.public_key().public_bytes_raw() for key in (new.site_private, new.gossip_private))
        identity, _ = check_credentials(self._keys.cluster, site, gossip, reply, wall())
        store = await Store.open(self._settings.enrolling_dir / self._settings.store_path.name)
        try:
            text = " ".join(authority(*seed) for seed in dict.fromkeys(seeds))
            await store.commit((Put("meta", {"key": JOIN_SEEDS, "value": text}),))
        finally:
            await store.close()
        keystore.complete_join(self._new_identity, chain=reply.chain, root=reply.root, trust=reply.trust)
        _log.info("this copy was accepted as %s", identity.claims.name)

    async def _ask(
        self, place: Place, new: JoinKeys, machine: MachineDescription, *, is_probe: bool = False
    ) -> EnrolReply:
        def request(asked: SiteId) -> bytes:
            made = make_request(
                asked,
                new.site_private,
                new.gossip_private,
                machine,
                self._keys.site_private,
                self._keys.passport,
                is_probe=is_probe,
            )
            return pack(made)

        answer = await self._calls.post(*place, ENROL_PATH, request, PROBE_S, MESH_BODY_BYTES_MAX)
        return unpack(EnrolReply, answer, MESH_BODY_BYTES_MAX)

    def _places(self) -> list[Place]:
        """Addresses of other sites, those of issuers first."""
        issuers = {holder.site for holder in self._trust.holders().values()}
        book = sorted(read_book(self._book, self._keys.root), key=lambda entry: entry[0].site not in issuers)
        known = ((endpoint.host, endpoint.mesh_port) for _, record in book for endpoint in callable_endpoints(record))
        return [*dict.fromkeys((*self._seeds[: PLACES_MAX // 2], *known))][:PLACES_MAX]


def take_new_identity(settings: SiteSettings) -> None:
    """If this copy was accepted, move the original's files aside and its own in. Can be repeated after a crash."""
    staged, state, store = settings.enrolling_dir, settings.state_dir, settings.store_path
    identity = settings.identity_dir
    if not (staged / identity.name / "chain.pem").exists():
        return
    log = store.with_name(f"{store.name}-wal")
    if identity.exists():
        names = (state / f"{StateFolder.REPLACED}{number}" for number in range(1, REPLACED_MAX))
        former = next(name for name in names if not name.exists())
        former.mkdir(mode=0o700)
        # Admin and root keys stay: if the original is gone, these may be the only ones.
        for name in ORIGINAL_KEYS:
            (identity / name).unlink(missing_ok=True)
        # It may need the catalog's settings to reach the others.
        _move([identity / FILE_NAME], staged / identity.name)
        own = (settings.machine_file, settings.jobs_dir, settings.audit_journal)
        _move((*own, log, store, identity), former)
    _move([staged / path.name for path in (log, store, identity)], state)
    shutil.rmtree(staged)


def _move(paths: Sequence[Path], folder: Path) -> None:
    for path in paths:
        if path.exists():
            path.rename(folder / path.name)
            synced(folder)
