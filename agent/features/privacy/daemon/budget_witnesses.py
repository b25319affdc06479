"""Keeps a note of each site's spent epsilon at a few other sites, its *witnesses*, so that it outlives the machine.

A site learns from them, and from its own notes, which former site may have had its data, and then waits for its
operator. A note has only what every member may ask for anyway. It has no digest of the data, with which others could
test a guess about a row, so only an operator can say whether the data are the same. A spending is *settled* once a
site has inherited it, or an operator has said that none will.
"""

import asyncio
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import orjson

from agent.config.sections.datasets import DATASETS_MAX
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.many_sites import answer_within, ask_fleet
from agent.daemon.core.findings import Audience, Finding, for_each
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions
from agent.daemon.core.store_queries import read_rows
from agent.daemon.core.witness_choice import choose_witnesses
from agent.drivers.database.store import Store
from agent.drivers.system.clock import wall_s
from agent.features.privacy.daemon.privacy_ledgers import PrivacyLedgers, Spendings, machine_of
from agent.features.privacy.logic.budget.ledger import TOLERANCE
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import NotFound, Refused, StoreFault, Unreachable, UsageError
from agent.foundation.ids import SiteId, short
from agent.logic.identity.claims import is_name
from agent.logic.site.site import Site
from agent.wire.capability_levels import Capability, supports
from agent.wire.catalog_documents import EPSILON_MAX
from agent.wire.question_types import SettledSpending, SpendingRecord
from agent.wire.questions import PRIVACY_SPENDING

NOTE_KEY = "privacy_spending "
"""Start of the key of the ``meta`` row with a site's note, as JSON; the site's id follows."""
SPENT_MAX = 100 * EPSILON_MAX
NAMES_MAX = 8
"""The latest names of a site that its note keeps."""
SETTLED_MAX = 4096
"""Settled ledgers in a note or an answer: four for each site of a fleet of a thousand."""
SETTLED_TOLD_MAX = 100
"""A site repeats only its latest, so that they fit into a question; witnesses keep the earlier ones."""
ASK_S = 5.0
"""A first release waits this long for a witness; a request for statistics must not time out meanwhile."""
LOOK_S = 10.0
"""How often a site looks for new witnesses and budgets. It sends something only after a change, or while a
budget waits."""
_KEY = re.compile(r"[0-9a-f]{16}/(.+)")


class BudgetWitnesses:
    """Tells this site's witnesses what it has spent, and is a witness for others."""

    def __init__(self, site: Site, store: Store, ledgers: PrivacyLedgers, questions: SiteQuestions) -> None:
        """The ledgers consult the witnesses from now on."""
        self._site = site
        self._store = store
        self._ledgers = ledgers
        self._questions = questions
        self._notes: dict[SiteId, Json] = {}
        """At most one for each site that an issuer has ever admitted."""
        self._told: dict[SiteId, object] = {}
        ledgers.before_first_use = self.ask_again

    async def load(self) -> None:
        """Read the notes of other sites."""
        for row in await read_rows(self._store, "SELECT key, value FROM meta WHERE key GLOB ?", f"{NOTE_KEY}*"):
            with suppress(ValueError):  # a damaged note must not keep this site from starting
                self._notes[SiteId(bytes.fromhex(row["key"].removeprefix(NOTE_KEY)))] = orjson.loads(row["value"])

    async def run(self) -> None:
        """Tell the witnesses of each change."""
        while True:
            self._ledgers.changed.clear()
            if self._ledgers.unconfirmed():
                self._told.clear()
            with suppress(StoreFault):  # the budget waits all the same
                await self._tell()
            with suppress(TimeoutError):
                async with asyncio.timeout(LOOK_S):
                    await self._ledgers.changed.wait()

    async def refresh(self) -> None:
        """Ask the witnesses now, even if nothing has changed here."""
        await self._tell(is_forced=True)

    async def ask_again(self) -> None:
        """As ``refresh``, and unused budgets wait if no witness answers."""
        self._ledgers.lacks_witness = not self._is_enough(await self._tell(is_forced=True))

    def _is_enough(self, answers: Mapping[SiteId, Json]) -> bool:
        """Whether another witness has answered, or none can know more than this site."""
        site = self._site
        members = self._site.swim.members()
        if answers.keys() - {site.me}:
            return True
        issuers = [issuer for issuer in site.identities.issuer_sites() if not site.identities.is_gone(issuer)]
        if site.me in issuers and (len(issuers) == 1 or not self._witnesses()):  # all sites tell the issuers
            return True
        is_any_able = any(supports(member.record, Capability.PERSONS) for member in members.values())
        return not is_any_able and all(issuer in members for issuer in issuers)

    async def _tell(self, about: str = "", *, is_forced: bool = False) -> dict[SiteId, Json]:
        """Send this site's note, act on the answers, and return them. ``about``: a site whose spendings are wanted."""
        site = self._site
        ledgers = self._ledgers
        spent = ledgers.spent_by_dataset()
        settled = dict(self._notes.get(site.me, {}).get("settled", {}))
        for succession in ledgers.successions.values():
            settled |= succession.inherited
        if not (spent or settled or about):
            return {}
        ledgers.has_joined_again |= site.trust.has_revoked(site.identity.claims.names)
        # A witness that has started again may have been restored.
        starts = [site.swim.members()[witness].record.boot_epoch for witness in self._witnesses()]
        state = spent, settled, site.identity.claims.name, site.trust.revoked(), starts
        latest = dict([*settled.items()][-SETTLED_TOLD_MAX:])
        times = self._own_times(spent)
        message: SpendingRecord = {
            "site": site.me.hex(),
            "spent": spent,
            "settled": latest,
            "about": about,
            "began": times["began"],
            "rose": times["rose"],
        }
        answers: dict[SiteId, Json] = {}

        async def tell(witness_id: str) -> None:
            witness = SiteId(bytes.fromhex(witness_id))
            if witness == site.me:  # it may be the only witness of the site that it replaces
                answers[witness] = await self._hear(witness, site.identity.claims.names, message)
            else:
                asking = self._questions.ask(name_of(site, witness), PRIVACY_SPENDING, message)
                answers[witness] = await answer_within(ASK_S, asking)
            self._told[witness] = state

        self._told = {witness: self._told.get(witness) for witness in (site.me, *self._witnesses())}
        if is_forced or any(told != state for told in self._told.values()):
            # All are asked, since only one may know that a spending is settled. ``_is_enough`` judges their silence.
            await ask_fleet([witness.hex() for witness in self._told], tell)
            await self._learn([*spent], [*answers.values()])
            ledgers.lacks_witness &= not self._is_enough(answers)
        return answers

    def _own_times(self, spent: Mapping[str, float]) -> Json:
        """The Unix times at which each budget ``began`` and first ``rose``; 0 if an earlier release has used it."""
        own = self._notes.get(self._site.me, {})
        now_s = wall_s()
        began = {name: own.get("began", {}).get(name, 0 if spent[name] else now_s) for name in spent}
        rose = {name: own.get("rose", {}).get(name, now_s if began[name] else 0) for name in spent if spent[name]}
        return {"began": began, "rose": rose}

    async def _learn(self, datasets: Sequence[str], answers: Sequence[Json]) -> None:
        """A budget waits until the spending is settled or its machine is back; a witness's silence ends no wait."""
        ledgers = self._ledgers
        names = self._site.identity.claims.names
        settled = _highest([_settled(answer.get("settled")) for answer in answers])
        present = {machine_of(site) for site in self._site.swim.members() if self._is_present(site)}
        continued = _spendings([answer.get("continued") for answer in answers])
        for dataset in datasets:
            found = _spendings([answer.get(f"before {dataset}") for answer in answers])
            found |= {key: continued[key] for key in ledgers.successions[dataset].inherited if key in continued}
            waiting = {
                key: (name, epsilon)
                for key, (name, epsilon) in _spendings([ledgers.successions[dataset].unanswered, found]).items()
                if epsilon > settled.get(key, 0) and key.partition("/")[0] not in present
                if not (name in names and ledgers.is_confirmed(dataset))
            }
            await ledgers.note_predecessors(dataset, waiting)

    async def _spendings_of(self, site: str) -> Spendings:
        answers = await self._tell(site, is_forced=True)
        if not self._is_enough(answers):
            raise Unreachable(
                f"no site responds that may know what {site!r:.80} has spent",
                mend="start an issuer, or give the total with atoll dataset confirm NAME --spent EPSILON",
            )
        return _spendings([answer.get("about") for answer in answers.values()])

    async def find_accounted(self, datasets: Sequence[str]) -> list[str]:
        """Return the data sets whose ledgers include all that any machine of this site's name has told.

        The sealed note lacks what was spent under an earlier release, or by a machine that had no backup.
        """
        answers = await self._tell(self._site.identity.claims.name, is_forced=True)
        if not self._is_enough(answers):
            return []
        told = _spendings([answer.get(kind) for answer in answers.values() for kind in ("about", "own")])
        known = _highest([succession.answered for succession in self._ledgers.successions.values()])
        for summary in self._ledgers.summarize():
            known[f"{machine_of(self._site.me)}/{summary.dataset}"] = summary.epsilon
        lacking = {
            key.partition("/")[2] for key, (_, epsilon) in told.items() if epsilon > known.get(key, 0) * TOLERANCE
        }
        return [dataset for dataset in datasets if dataset not in lacking]

    async def continue_ledger(self, dataset: str, former: str, *, is_for_person: bool = False) -> None:
        """Have a data set inherit the spending of ``former``, which is ``SITE`` or ``SITE/DATASET``."""
        site, _, name = former.partition("/")
        found = await self._spendings_of(site)
        names = sorted({key.partition("/")[2] for key in found})
        if (name := name or (names[0] if len(names) == 1 else dataset)) not in names:
            raise NotFound(
                f"no spending of dataset {name!r:.80} at site {site!r:.80} is known",
                why=f"that site has spent of {', '.join(names)}" if names else "",
                mend="name it as SITE/DATASET, or give the total with --spent",
            )
        chosen = {key: spending for key, spending in found.items() if key.endswith(f"/{name}")}
        await self._ledgers.inherit(dataset, chosen, is_for_person=is_for_person)
        await self._tell()

    async def settle(self, arguments: Mapping[str, Any], _: str) -> SettledSpending:
        """Account for the spendings of ``site``: this one ``is_successor``, or else nobody is."""
        if not isinstance(site := arguments.get("site"), str) or type(arguments.get("is_successor")) is not bool:
            raise UsageError("expected site, and is_successor as true or false")
        found = await self._spendings_of(site)
        own = self._ledgers.spent_by_dataset()
        if arguments["is_successor"]:
            heirs = {key: key.partition("/")[2] for key in found}
            if len(found) == len(own) == 1:
                heirs = dict(zip(found, own, strict=True))
            heirs |= {key: name for name in own for key in self._ledgers.successions[name].inherited if key in found}
            if missing := sorted({*heirs.values()} - own.keys()):
                raise UsageError(
                    f"the successor has no budget for {', '.join(missing)}",
                    mend="where those data are now, run atoll dataset confirm NAME --continues SITE/DATASET",
                )
            for key, dataset in heirs.items():
                await self._ledgers.inherit(dataset, {key: found[key]})
        else:
            message = {"spent": own, "settled": dict.fromkeys(found, SPENT_MAX), **self._own_times(own)}
            await self._hear(self._site.me, self._site.identity.claims.names, message)
        await self._tell()
        return SettledSpending(
            spent={key.partition("/")[2]: round(epsilon, 2) for key, (_name, epsilon) in found.items()}
        )

    def check(self) -> list[Finding]:
        """Name the sites that are gone and whose spending nobody has accounted for."""
        settled = self._settled_for(())
        names = {
            self._notes[site]["names"][0]
            for site, _, key, epsilon in self._entries()
            if self._site.identities.is_gone(site) and epsilon > settled.get(key, 0)
        }
        texts = [f"{name} has spent epsilon, and nobody has said who has its data now" for name in sorted(names)]
        mend = "run atoll site retire NAME with --successor SITE or --no-successor"
        return [*for_each("privacy-successors", "advice", texts, mend, readers=~Audience.STATUS)]

    def _witnesses(self) -> list[SiteId]:
        """All sites choose alike, because each must find the notes of the others."""
        members = self._site.swim.members().values()
        able = (member for member in members if member.state == "alive" and supports(member.record, Capability.PERSONS))
        return choose_witnesses(able, self._site.identities.issuer_sites())

    async def answer(self, arguments: Mapping[str, Any], by: str) -> Json:
        """Note what ``site`` has ``spent`` by data set, and what it has ``settled``; return its predecessors."""
        try:
            asker = SiteId(bytes.fromhex(str(arguments.get("site"))))
        except ValueError:
            raise UsageError("site: expected the id of the site that asks") from None
        if short(asker) != by or (identity := self._site.identities.get(asker)) is None:
            raise Refused("a site can tell only of its own budgets")
        return await self._hear(asker, identity.claims.names, arguments)

    async def _hear(self, asker: SiteId, its_names: Sequence[str], message: Mapping[str, Any]) -> Json:
        old: Json = {"names": [], "spent": {}, "began": {}, "rose": {}, "settled": {}} | self._notes.get(asker, {})
        spent = _amounts(message.get("spent"))
        names = [*dict.fromkeys((*its_names, *old["names"]))][:NAMES_MAX]
        note: Json = {"names": names, "spent": _amounts(_highest([old["spent"], spent]))}
        note["settled"] = _settled(_highest([old["settled"], _settled(message.get("settled"))]))
        note |= {key: _times(message.get(key), old[key], {*spent, *note["spent"]}) for key in ("began", "rose")}
        if note != old:
            await self._store.commit([Put("meta", {"key": NOTE_KEY + asker.hex(), "value": orjson.dumps(note)})])
            self._notes[asker] = note
        found: Json = {"settled": self._settled_for(names), "about": {}, "own": {}}
        named = {site for site, its in self._notes.items() if message.get("about") in (site.hex(), *its["names"])}
        for site, former, key, epsilon in self._entries():
            spending = self._notes[site]["names"][0], epsilon
            if site in named and not any(self._has_continued(heir, key, epsilon) for heir in named - {site, asker}):
                found["own" if site == asker else "about"][key] = spending
            if key in note["settled"]:  # it may have spent more since the asker inherited from it
                found.setdefault("continued", {})[key] = spending
            for dataset in spent:
                if self._may_precede(site, former, asker, dataset, is_used=bool(spent[dataset])):
                    found.setdefault(f"before {dataset}", {})[key] = spending
        return found

    def _has_continued(self, heir: SiteId, key: str, epsilon: float) -> bool:
        """Whether a spending is part of that of ``heir``, as after a recovery, and so must not be added to it."""
        note = self._notes[heir]
        amounts = note.get("settled", {}).get(key, 0), note["spent"].get(key.partition("/")[2], 0)
        return all(epsilon <= amount * TOLERANCE < SPENT_MAX for amount in amounts)

    def _entries(self) -> Iterator[tuple[SiteId, str, str, float]]:
        """Yield the site, data set, key and epsilon of each known spending."""
        for site, note in self._notes.items():
            for dataset, epsilon in note["spent"].items():
                yield site, dataset, f"{machine_of(site)}/{dataset}", epsilon

    def _settled_for(self, names: Sequence[str]) -> dict[str, float]:
        """What a site with these names need not answer for.

        That includes a ledger whose names another machine has taken, once that machine has confirmed as much.
        """
        identities = self._site.identities
        taken = {}
        for site, dataset, key, epsilon in self._entries():
            if identities.is_gone(site) and (name := self._notes[site]["names"][0]) not in names:
                notes = (self._notes[heir] for heir in identities.named(name) if heir != site and heir in self._notes)
                if any(round(note["spent"].get(dataset, -1), 2) >= round(epsilon, 2) for note in notes):
                    taken[key] = epsilon
        return _highest([taken, *(note.get("settled", {}) for note in self._notes.values())])

    def _is_present(self, site: SiteId) -> bool:
        member = self._site.swim.members().get(site)
        return member is not None and member.state == "alive" and not self._site.identities.is_gone(site)

    def _may_precede(self, other: SiteId, former: str, asker: SiteId, dataset: str, *, is_used: bool) -> bool:
        """Whether the asker's ``dataset`` must wait for an answer about the data set ``former`` of ``other``."""
        if other == asker:  # it has lost its database
            return former == dataset and not is_used
        if other == self._site.me or self._is_present(other):
            return False
        own = self._notes[asker]
        its = self._notes[other]
        # What was there before the other spent anything was not set up to replace it.
        began = own["began"].get(dataset, 0) if former == dataset else min(own["began"].values(), default=0)
        is_later: bool = began > its.get("rose", {}).get(former, 0)
        if self._site.identities.is_gone(other):
            return is_later or not is_used
        return is_later and not is_used


def _times(told: object, known: Mapping[str, float], datasets: set[str]) -> dict[str, float]:
    """Return the valid times of these data sets; the first that a site has told stays."""
    times = {**(told if isinstance(told, dict) else {}), **known}
    return {name: time for name, time in times.items() if name in datasets and type(time) in (int, float)}


def _highest(amounts: Sequence[Mapping[str, float]]) -> dict[str, float]:
    found: dict[str, float] = {}
    for key, epsilon in chain.from_iterable(some.items() for some in amounts):
        if epsilon > found.get(key, 0):
            found[key] = epsilon
    return found


def _settled(told: object) -> dict[str, float]:
    """Return the valid epsilons by the keys of ``Spendings``."""
    pairs = [*told.items()][-SETTLED_MAX:] if isinstance(told, dict) else []
    return {key: value for key, value in pairs if (match := _KEY.fullmatch(key)) and _amounts({match[1]: value})}


def _spendings(answers: Sequence[object]) -> Spendings:
    """Return the valid spendings in these answers, each with the highest epsilon."""
    found: Spendings = {}
    for key, spending in chain.from_iterable(told.items() for told in answers if isinstance(told, dict)):
        match spending:
            case [str(name), epsilon] if is_name(name) and _settled({key: epsilon}):
                found[key] = name, max(epsilon, found.get(key, ("", 0))[1])
    return found


def _amounts(told: object) -> dict[str, float]:
    """Return the valid epsilons by name, because another site may send anything."""
    pairs = [*told.items()][-DATASETS_MAX:] if isinstance(told, dict) else []
    return {
        name: value
        for name, value in pairs
        if is_name(name) and type(value) in (int, float) and 0 <= value <= SPENT_MAX
    }
