"""Records in the audit log who uses samples and pictures, and admits people at other sites.

Labellers and company accounts have no key to sign with. So the site at which they are signed in checks their role and
names them, and this site believes that only of the sites in its ``[remote_access]``.
"""

from collections.abc import Sequence
from dataclasses import replace
from typing import Literal

import orjson

from agent.config.sections.people import is_listed
from agent.config.settings import SiteSettings
from agent.daemon.api.json_bodies import Json
from agent.daemon.api.requester import REMOTE_REQUESTER, Requester
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions, recipient_at
from agent.drivers.database.audit_log import AuditLog
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.foundation.errors import Refused, UsageError
from agent.logic.audit.hash_chain import Decision
from agent.logic.audit.sample_access import Action, access_decision
from agent.logic.identity.admin_names import admin_title
from agent.logic.site.site import Site
from agent.logic.training.origin_policy import WITHHELD
from agent.wire.limits import QUESTION_BYTES_MAX
from agent.wire.origin import Origin
from agent.wire.questions import Answer, Arguments, Question

PERSON_CHARS_MAX = 110
"""Leaves room in an entry for the name of their site."""
READS_TOGETHER_S = 60.0
"""Reads share an entry for this long. An open page and an export make thousands, which would displace other entries."""


class AccessLog:
    """Call it before data are given out or changed. It raises ``StoreFault`` or ``Busy`` if there is no record."""

    def __init__(self, site: Site, audit: AuditLog) -> None:
        self._site = site
        self._audit = audit
        self._read_at: dict[object, float] = {}

    async def record(self, requester: Requester, dataset: str, action: Action, detail: str = "") -> None:
        """Return when the entry is on disk."""
        decision = access_decision(dataset, action, self._title(requester), requester.site or self._site.me, detail)
        await self._audit.write(decision, int(wall_s() * 1000))

    def _title(self, requester: Requester) -> str:
        key = admin_title(requester.key_id, self._site.trust.admin_names()) if requester.key_id else ""
        return ", ".join(filter(None, (key, requester.name)))

    async def record_read(self, requester: Requester, dataset: str, action: Action) -> None:
        """As ``record``, unless the same has just been recorded."""
        now = monotonic_s()
        self._read_at = {read: at for read, at in self._read_at.items() if now < at + READS_TOGETHER_S}
        if (requester, dataset, action) not in self._read_at:
            await self.record(requester, dataset, action)
            self._read_at[requester, dataset, action] = now

    def locate(self, address: str) -> tuple[str, str]:
        """Split ``NAME`` or ``NAME@SITE``. The site is empty if it is this one."""
        name, _, site = address.partition("@")
        return name, "" if site == self._site.identity.claims.name else site

    async def ask_for(
        self,
        requester: Requester,
        questions: SiteQuestions,
        site: str,
        question: Question[Arguments, Answer],
        arguments: Arguments,
    ) -> Answer:
        """Ask another site in the name of a person, whose role the route has checked."""
        if len(encoded := orjson.dumps(arguments)) > QUESTION_BYTES_MAX:
            why = f"it has {len(encoded):,} bytes, and the limit is {QUESTION_BYTES_MAX:,}"
            raise UsageError(f"this is too large to send to {site:.80}", why=why, mend="use fewer boxes or corners")
        return await questions.ask(site, question, arguments, person=self._title(requester)[:PERSON_CHARS_MAX])

    def admit(self, settings: SiteSettings, key: Literal["sources", "datasets"], name: str | None) -> Requester:
        """Return for whom another site asks, or raise ``Refused`` without consent. ``name`` None: only for a list."""
        from agent.config.admitted_sites import admits  # noqa: PLC0415 - few sites are asked

        consent = settings.remote_access
        requester = REMOTE_REQUESTER.get()
        if requester is None or requester.site is None:
            raise Refused("this question must name a person", mend="use the views of the web UI")
        site = name_of(self._site, requester.site)
        taken = {name_of(self._site, member) for member in self._site.swim.members()}
        is_admitted = admits(settings.identity_dir, consent.sites, requester.site.hex(), site, taken)
        if not is_admitted or not (name is None or is_listed(name, getattr(consent, key))):
            wanted = f'sites = ["{site}"] and {key} = ["{name or "NAME":.64}"]'
            mend = f"its operator can add {wanted} to [remote_access] in its own settings, and run atoll reload"
            raise Refused("it has not consented to this", mend=mend)
        return replace(requester, name=f"{requester.name:.{PERSON_CHARS_MAX}} at {site}")

    def may_get(self, requester: Requester, origins: Sequence[Origin]) -> bool:
        """Whether residencies and floors allow the site at which the person is."""
        return requester.site is None or recipient_at(self._site, requester.site).may_get(origins)

    def require_within(self, requester: Requester, origins: Sequence[Origin]) -> None:
        """Raise ``Refused`` unless ``may_get``."""
        if not self.may_get(requester, origins):
            raise Refused(f"this is {WITHHELD}", mend="use the web UI of that site, or of one within its residency")

    async def record_sending(self, requester: Requester, what: str, origins: Sequence[Origin], content: Json) -> None:
        """Record that ``content`` goes to the person's site; raises as ``require_within`` too."""
        assert requester.site is not None, "``admit`` has returned the requester"
        self.require_within(requester, origins)
        label = min((origin.residency for origin in origins if origin.residency), key=len, default=())
        decision = Decision("other", "shown in a web UI", requester.site, label, len(orjson.dumps(content)), what)
        await self._audit.write(decision, int(wall_s() * 1000))
