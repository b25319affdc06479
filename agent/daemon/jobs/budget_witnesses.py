"""Keeps a note of each site's spent epsilon at a few other sites, its *witnesses*, so that it outlives the machine.

A site learns from them, and from its own notes, which former site may have had its data, and then waits for its
operator. A note has only what every member may ask for anyway. It has no digest of the data, with which others could
test a guess about a row, so only the data set's name suggests that the data are the same.
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from heapq import nsmallest
from itertools import chain
from typing import Any

import orjson

from agent.config.sections.datasets import DATASETS_MAX
from agent.daemon.api.json_bodies import Json
from agent.daemon.core.privacy_ledgers import PrivacyLedgers
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.store_queries import read_rows
from agent.daemon.jobs.privacy_report import SPENT_MAX
from agent.drivers.database.store import Store
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Refused, UsageError
from agent.foundation.ids import SiteId, short
from agent.identity.claims import is_name
from agent.site.site import Site
from agent.wire.membership_records import Feature

SPENDING_QUESTION = "privacy-spending"
NOTE_KEY = "privacy_spending "
"""Start of the key of the ``meta`` row with a site's note, as JSON; the site's id follows."""
WITNESSES = 3
"""A note survives the loss of its site together with two others."""
NAMES_MAX = 8
"""The latest names of a site that its note keeps."""
ASK_S = 5.0
"""A first release waits this long for a witness; a request for statistics must not time out meanwhile."""
LOOK_S = 10.0
"""How often a site looks for new witnesses and budgets. It sends something only after a change."""


class BudgetWitnesses:
    """Tells this site's witnesses what it has spent, and is a witness for others."""

    def __init__(self, site: Site, store: Store, ledgers: PrivacyLedgers, questions: SiteQuestions) -> None:
        """The ledgers consult the witnesses from now on."""
        self._site, self._store, self._ledgers, self._questions = site, store, ledgers, questions
        self._notes: dict[SiteId, Json] = {}
        """At most one for each site that an issuer has ever admitted."""
        self._told: dict[SiteId, object] = {}
        self._turn = 0
        """Numbers what this site hears. By data set, a note has the turns at which it ``began`` and last ``rose``."""
        ledgers.before_first_use = self.ask_again

    async def load(self) -> None:
        """Read the notes of other sites."""
        for row in await read_rows(self._store, "SELECT key, value FROM meta WHERE key GLOB ?", f"{NOTE_KEY}*"):
            with suppress(ValueError):  # a damaged note must not keep this site from starting
                self._notes[SiteId(bytes.fromhex(row["key"].removeprefix(NOTE_KEY)))] = orjson.loads(row["value"])
        turns = (note.get(key, {}).values() for note in self._notes.values() for key in ("began", "rose"))
        self._turn = max(chain.from_iterable(turns), default=0)

    async def run(self) -> None:
        """Tell the witnesses of each change."""
        while True:
            self._ledgers.changed.clear()
            await self._tell()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._ledgers.changed.wait()

    async def ask_again(self) -> None:
        """Ask the witnesses now, even if nothing has changed here."""
        self._told.clear()
        await self._tell()

    async def _tell(self) -> None:
        site, ledgers = self._site, self._ledgers
        if not (spent := ledgers.spent_by_dataset()):
            return
        ledgers.has_joined_again |= site.trust.has_revoked(site.identity.claims.names)
        state = spent, site.identity.claims.name, site.trust.revoked()

        async def tell(witness: SiteId) -> None:
            with suppress(AtollError, TimeoutError):
                if witness == site.me:  # it may be the only witness of the site that it replaces
                    found = await self._hear(witness, site.identity.claims.names, spent)
                else:
                    async with asyncio.timeout(ASK_S):
                        arguments = orjson.dumps({"site": site.me.hex(), "spent": spent})
                        found = await self._questions.ask(name_of(site, witness), SPENDING_QUESTION, arguments)
                for dataset in spent:
                    for name, epsilon in _amounts(found.get(dataset)).items():
                        await ledgers.note_predecessor(dataset, name, epsilon)
                self._told[witness] = state

        self._told = {witness: self._told.get(witness) for witness in (site.me, *self._witnesses())}
        await asyncio.gather(*(tell(witness) for witness, told in self._told.items() if told != state))

    def _witnesses(self) -> list[SiteId]:
        """Issuers come first, because a new site knows them first. All sites choose alike."""
        issuers, members = set(self._site.identities.issuer_sites()), self._site.swim.members().values()
        able = (
            member.site for member in members if member.state == "alive" and member.record.features & Feature.PERSONS
        )
        return nsmallest(WITNESSES, able, key=lambda site: (site not in issuers, site))

    async def answer(self, arguments: Mapping[str, Any], by: str) -> Json:
        """Note what ``site`` has ``spent`` by data set, and return the name and epsilon of any predecessor."""
        try:
            asker = SiteId(bytes.fromhex(str(arguments.get("site"))))
        except ValueError:
            raise UsageError("site: expected the id of the site that asks") from None
        if short(asker) != by or (identity := self._site.identities.get(asker)) is None:
            raise Refused("a site can tell only of its own budgets")
        return await self._hear(asker, identity.claims.names, _amounts(arguments.get("spent")))

    async def _hear(self, asker: SiteId, its_names: Sequence[str], spent: Mapping[str, float]) -> Json:
        old: Json = {"names": [], "spent": {}, "began": {}, "rose": {}} | self._notes.get(asker, {})
        self._turn += 1
        raised = {dataset: epsilon for dataset, epsilon in spent.items() if epsilon > old["spent"].get(dataset, 0)}
        names = [*dict.fromkeys((*its_names, *old["names"]))][:NAMES_MAX]
        began = {dataset: self._turn for dataset in spent if not spent[dataset]} | old["began"]
        # What a site tells first, it may have spent long ago.
        rose = old["rose"] | {dataset: self._turn for dataset in raised if dataset in began or dataset in old["spent"]}
        note: Json = {"names": names, "spent": _amounts(old["spent"] | raised)}
        note["began"] = {dataset: began[dataset] for dataset in spent if dataset in began}
        note["rose"] = {dataset: rose[dataset] for dataset in note["spent"] if dataset in rose}
        if note != old:
            await self._store.commit([Put("meta", {"key": NOTE_KEY + asker.hex(), "value": orjson.dumps(note)})])
            self._notes[asker] = note
        former = [site for site in self._notes if self._may_precede(site, asker, names)]
        # A site that is merely unknown here, as after a start, must not stop a budget that works.
        gone = [site for site in former if self._site.identities.is_gone(site)]
        found = {}
        for dataset in spent:
            # A machine often works before the old one is retired. But sites that have spent side by side are peers.
            start = began.get(dataset, 0) if spent[dataset] else math.inf
            notes = (self._notes[site] for site in (gone if spent[dataset] or asker == self._site.me else former))
            earlier = (note for note in notes if note.get("rose", {}).get(dataset, 0) < start)
            amounts = ((note["spent"].get(dataset, 0), note["names"][0]) for note in earlier)
            epsilon, name = max(amounts, default=(0, ""))
            found[dataset] = {name: epsilon} if epsilon else {}
        return found

    def _may_precede(self, other: SiteId, asker: SiteId, names: list[str]) -> bool:
        """Whether the asker, with these names, may have the data of ``other``: it is gone, and nobody else has them."""
        identities, its_names = self._site.identities, self._notes[other]["names"]
        if other == self._site.me:
            return False
        if other == asker:  # it has lost its database
            return True
        if not set(names).isdisjoint(its_names):
            member = self._site.swim.members().get(other)
            return identities.get(other) is None or member is None or member.state != "alive"
        return identities.get(other) is None and not identities.named(its_names[0])


def _amounts(told: object) -> dict[str, float]:
    """Return the valid epsilons by name, because another site may send anything."""
    pairs = [*told.items()][-DATASETS_MAX:] if isinstance(told, dict) else []
    return {
        name: value
        for name, value in pairs
        if is_name(name) and type(value) in (int, float) and 0 <= value <= SPENT_MAX
    }
