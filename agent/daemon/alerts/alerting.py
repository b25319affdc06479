"""Tells the operator by webhook and e-mail what is wrong, and when it is over.

What to tell is decided by ``agent.site.alerts.alerts``. Each message is sent by a process of its own, so that no server can hold up
this one. What was told and what still waits is stored before anything is sent.

A site without ``[alerts]`` gives its messages to one that has them, if there is any.
"""

import asyncio
import contextlib
import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import SystemRandom
from typing import Annotated, Any, Final, Self
from urllib.parse import urlsplit

from aiohttp import web

from agent.config.settings import AlertsPart
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.core.reachability import Check
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import QuestionHandler, SiteQuestions
from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.drivers.system.python_command import module_command, without_python_settings
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Busy, Malformed, Refused
from agent.foundation.ids import SiteId, short
from agent.site.alerts.alerts import (
    ALERTS_MAX,
    NEXT_SITES,
    SHARED,
    Alert,
    Alerts,
    Cause,
    gone,
    senders,
)
from agent.site.alerts.messages import KEPT_S, MESSAGES_MAX, AlertOutbox, Message, compose
from agent.site.site import Site
from agent.wire.messagepack_codec import AtMost, pack, unpack

EVERY_S: Final = 10.0
"""Between two looks at what is wrong."""
DELIVERY_S_MAX: Final = 60.0
"""A mail takes a dozen answers, which come within a second or so."""
ANSWER_BYTES_MAX: Final = 64 << 10
STORED_BYTES_MAX: Final = 64 << 20
"""All that ``_Stored`` may hold; usually it has some hundred bytes."""
QUESTION: Final = "alerts"
TELL: Final = "tell-operator"
"""Question with a message of a site without ``[alerts]``."""
ANOTHER: Final = "site"
"""Channel through another site."""
RELAYED_MAX, RELAYED_WITHIN_S = 30, 3600.0
"""Messages that are taken from one site: even a stolen one cannot flood the operator."""
MEMBERS: Final = "members"
"""Key of the cause that no other site is heard."""
KEY: Final = "alerts"
"""Row of the table ``meta``."""

_log = logging.getLogger("atoll.alerts")


@dataclass(frozen=True, slots=True)
class _Stored:
    alerts: Annotated[tuple[Alert, ...], AtMost(2 * ALERTS_MAX)] = ()
    messages: Annotated[tuple[Message, ...], AtMost(MESSAGES_MAX)] = ()


class Alerting:
    """The alerts of one site."""

    def __init__(
        self,
        settings: AlertsPart,
        site: Site,
        store: Store,
        questions: SiteQuestions,
        causes: Callable[[], Awaitable[Sequence[Cause]]],
        stored: bytes,
    ) -> None:
        """Use ``open``."""
        self._settings, self._site, self._store = settings, site, store
        self._questions, self._causes = questions, causes
        try:
            kept = unpack(_Stored, stored, STORED_BYTES_MAX) if stored else _Stored()
        except Malformed as error:
            _log.warning("the alerts that were sent before cannot be read: %s", error)
            kept = _Stored()
        self._relayed: dict[str, deque[float]] = {}
        self._latest: Sequence[Cause] = ()
        self._alerts = Alerts(kept.alerts, settings.after_s, monotonic_s())
        self._outbox = AlertOutbox(kept.messages, self._channels)
        self._has_messages = {name: asyncio.Event() for name in self._channels}
        self._is_reconfigured = asyncio.Event()

    @property
    def _is_sender(self) -> bool:
        return self._settings.is_on

    @property
    def _channels(self) -> tuple[str, ...]:
        return channels(self._settings) or (ANOTHER,)

    def reconfigure(self, settings: AlertsPart) -> None:
        """Use these settings, also for the messages that wait."""
        if settings != self._settings:
            self._settings, self._alerts.after_s = settings, settings.after_s
            self._outbox.set_channels(self._channels)
            self._is_reconfigured.set()

    @classmethod
    async def open(
        cls,
        settings: AlertsPart,
        site: Site,
        store: Store,
        questions: SiteQuestions,
        causes: Callable[[], Awaitable[Sequence[Cause]]],
    ) -> Self:
        """Go on where the last run has ended; ``causes`` returns all that is wrong now."""
        stored = await read_meta(store, KEY) or b""
        return cls(settings, site, store, questions, causes, stored)

    def questions(self) -> dict[str, QuestionHandler]:
        """What members may ask this site; it declines unless it sends alerts."""
        return {QUESTION: self._answer_exchange, TELL: self._relay}

    def _require_sender(self) -> None:
        if not self._is_sender:
            raise Refused("this site sends no alerts")

    async def run(self) -> None:
        """Look, tell and deliver until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._deliver_all())
            while True:
                try:
                    await self.look()
                except Exception:  # noqa: BLE001 - a defect here must not stop the site
                    _log.exception("looking for causes of alerts")
                await asyncio.sleep(EVERY_S)

    # --- what to tell ----------------------------------------------------------------------------
    async def look(self) -> None:
        """Tell what has begun or ended."""
        others = senders(self._site.swim.members().values())
        if not self._is_sender and not others:
            return
        causes = await self._causes()
        if self._are_all_told():
            causes = [one for one in causes if one.key != MEMBERS]
        self._latest = causes
        self._alerts.observe(causes, monotonic_s())
        is_first = (
            self._is_sender
            and (not others or self._site.me < others[0])
            and not self._site.is_isolated  # then this site is gone, and not the others
        )
        due = self._alerts.due(monotonic_s(), is_first=is_first)
        is_shared = any(one.group in SHARED for one in due)
        if is_shared and others:
            await self._exchange(others)
            due = self._alerts.due(monotonic_s(), is_first=is_first)
        if not due:
            return
        changed = self._alerts.tell(due, wall_s())
        messages = compose(changed, self._site.identity.claims.name, self._channels)
        for message in messages:
            _log.warning("alert: %s", message.title)
        if dropped := self._outbox.add(messages):
            _log.warning("%d alerts were dropped: too many wait", dropped)
        await self._save()
        self._wake()
        if is_shared and others:
            await self._exchange(others)

    def _are_all_told(self) -> bool:
        """Whether the operator knows of each other site that it is gone, so that "none is heard" is no news."""
        told = {one.cause.key for one in self._alerts.told if one.is_open}
        others = self._site.swim.members().values()
        return all(one.state == "left" or one.site.hex() in told for one in others)

    async def _exchange(self, others: Sequence[SiteId]) -> None:
        """Learn what the next sites have told of others, and let them know what this one has."""
        ours = json.dumps({"told": self._alerts.shared()}).encode()
        for site in others[:NEXT_SITES]:
            identity = self._site.identities.get(site)
            if identity is None:
                continue
            try:
                self._learn(await self._questions.ask(identity.claims.name, QUESTION, ours))
            except AtollError as error:
                _log.info(
                    "%s does not report which alerts it has sent: %s", identity.claims.name, error
                )

    async def _answer_exchange(self, arguments: Mapping[str, Any], _: str) -> Json:
        self._require_sender()
        self._learn(arguments)
        await self._save()
        return {"told": self._alerts.shared()}

    def _learn(self, given: Mapping[str, Any]) -> None:
        theirs = given.get("told")
        if isinstance(theirs, dict):
            sites = (gone(site, name) for site, name in self._names().items())
            self._alerts.learn(theirs, (*sites, *self._latest), wall_s())

    def _names(self) -> dict[SiteId, str]:
        return {site: name_of(self._site, site) for site in self._site.swim.members()}

    async def _save(self) -> None:
        stored = pack(_Stored(self._alerts.told, self._outbox.waiting))
        try:
            await self._store.commit((Put("meta", {"key": KEY, "value": stored}),))
        except AtollError as error:  # a full disk is told all the same
            _log.warning("the state of the alerts cannot be stored: %s", error)

    # --- delivery --------------------------------------------------------------------------------
    async def _deliver_all(self) -> None:
        """Have one task for each channel of the present settings."""
        tasks: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                self._is_reconfigured.clear()
                tasks = {name: task for name, task in tasks.items() if not task.done()}
                for name in self._channels:
                    if name not in tasks:
                        self._has_messages[name] = asyncio.Event()
                        tasks[name] = group.create_task(self._deliver(name))
                self._wake()
                await self._is_reconfigured.wait()

    def _wake(self) -> None:
        for event in self._has_messages.values():
            event.set()

    async def _deliver(self, channel: str) -> None:
        """Send what waits for this channel, one message after the other, for as long as the settings have it."""
        while channel in self._channels:
            self._has_messages[channel].clear()
            message = self._outbox.next(channel, monotonic_s(), wall_s())
            if message is None:
                with contextlib.suppress(TimeoutError):
                    # Random, because many sites may retry at the same server or site.
                    async with asyncio.timeout(EVERY_S * SystemRandom().uniform(0.5, 1.0)):
                        await self._has_messages[channel].wait()
                continue
            try:
                outcome = await self._send(channel, message)
            except Exception:  # noqa: BLE001 - the message is stored, so the site would stop again and again
                _log.exception("sending an alert")
                outcome = _failed("a defect in the agent; its log has the details")
            if channel not in self._channels:
                break
            if outcome["is_delivered"]:
                self._outbox.delivered(message, channel)
                await self._save()
            else:
                self._outbox.failed(message, channel, outcome["problem"], monotonic_s())
                _log.warning("an alert waits: %s", outcome["problem"])
        del self._has_messages[channel]

    async def _send(self, channel: str, message: Message) -> Json:
        if channel == ANOTHER:
            return await self._hand_over(message)
        return await send(self._settings, channel, as_json(message))

    async def _hand_over(self, message: Message) -> Json:
        """Let the first site that sends alerts tell the operator."""
        others = senders(self._site.swim.members().values())
        if not others:
            return _failed("no site that sends alerts is heard")
        body = json.dumps({"message": pack(message).hex()}).encode()
        try:
            await self._questions.ask(name_of(self._site, others[0]), TELL, body)
        except AtollError as error:
            return _failed(str(error))
        return {"is_delivered": True}

    async def _relay(self, arguments: Mapping[str, Any], by: str) -> Json:
        self._require_sender()
        now, recent = monotonic_s(), self._relayed.setdefault(by, deque(maxlen=RELAYED_MAX))
        if len(recent) == RELAYED_MAX and now - recent[0] < RELAYED_WITHIN_S:
            raise Busy("too many messages of this site", why=f"at most {RELAYED_MAX} an hour")
        given = arguments.get("message")
        try:
            message = unpack(Message, bytes.fromhex(given if isinstance(given, str) else ""))
        except ValueError:
            raise Malformed("a message is not in hexadecimal") from None
        if not message.causes:
            raise Malformed("a message without a cause")
        recent.append(now)
        site = next((name for site, name in self._names().items() if short(site) == by), by)
        # A site drops messages that are too old. So such a time is that of a wrong clock.
        at_s = message.at_s if 0 <= wall_s() - message.at_s < KEPT_S else wall_s()
        self._outbox.add([replace(message, site=site, at_s=at_s, to=self._channels)])
        await self._save()
        self._wake()
        return {}

    async def test(self) -> list[Json]:
        """Send a test message through each channel.

        Keys of each: channel (``webhook`` or ``mail``), to, is_delivered, problem, mend.

        Raises:
            Refused: nobody gets alerts from here.
        """
        if not self._is_sender:
            raise Refused(
                "this site has no [alerts]",
                why=f"its settings name no receiver (alerts: {self.check()[2]})",
                mend="set webhook, or mail_server and mail_to, in [alerts] (docs/alerts.md), and run atoll reload",
            )
        name, at_s = self._site.identity.claims.name, wall_s()
        message = {
            "id": f"test-{at_s:.3f}", "site": name, "state": "test", "at": at_s,
            "title": f"{name}: a test", "text": f"This is a test by the site {name}. Alerts get through.",
            "causes": [],
        }  # fmt: skip
        settings, names = self._settings, self._channels
        outcomes = await asyncio.gather(*(send(settings, channel, message) for channel in names))
        return [
            {"channel": channel, "to": receiver(settings, channel), **outcome}
            for channel, outcome in zip(names, outcomes, strict=True)
        ]

    def check(self) -> Check:
        """For ``atoll doctor``."""
        problems = self._outbox.problems()
        to = ", ".join(receiver(self._settings, one) for one in self._channels)
        if not self._is_sender:
            others = senders(self._site.swim.members().values())
            to = (
                f"the site {name_of(self._site, others[0])}, which tells the operator"
                if others
                else "nobody"
            )
        evidence = f"sent to {to}"
        if problems:
            evidence = f"{len(self._outbox.waiting)} wait: {'; '.join(problems.values())}"
        return "alerts", not problems, evidence, "atoll alert test says what helps"

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def test(_: web.Request) -> web.Response:
            return answer({"results": await self.test()})

        return [web.post("/1/alerts/test", test)]


def channels(settings: AlertsPart) -> tuple[str, ...]:
    """How messages go out."""
    return ("webhook",) * bool(settings.webhook) + ("mail",) * bool(settings.mail_to)


def receiver(settings: AlertsPart, channel: str) -> str:
    """Who gets the messages, for people; a webhook's whole address is a secret."""
    if channel == "webhook":
        return f"the webhook at {urlsplit(settings.webhook or '').hostname}"
    return ", ".join(settings.mail_to)


def as_json(message: Message) -> Json:
    """The message as a webhook gets it."""
    return {
        "id": message.id, "site": message.site, "state": "over" if message.is_over else "begun",
        "at": message.at_s, "title": message.title, "text": message.text,
        "causes": [{"text": one.text, "fix": one.fix} for one in message.causes],
    }  # fmt: skip


async def send(settings: AlertsPart, channel: str, message: Json) -> Json:
    """Send a message in a process of its own; the keys of ``agent.workers.alert_delivery.DeliveryResult``."""
    user = settings.mail_user if "@" in settings.mail_user else ""
    order = {
        "channel": channel,
        "settings": {
            "webhook": settings.webhook, "mail_server": settings.mail_server, "mail_to": settings.mail_to,
            "mail_from": settings.mail_from or user or "".join(settings.mail_to[:1]),
            "mail_security": settings.mail_security, "mail_user": settings.mail_user,
            **{
                key: str(path) if (path := getattr(settings, key)) else ""
                for key in ("webhook_secret_file", "mail_password_file")
            },
        },
        "message": message,
    }  # fmt: skip
    pipe = asyncio.subprocess.PIPE
    try:
        process = await asyncio.create_subprocess_exec(
            *module_command("agent.workers.alert_delivery"), env=without_python_settings(),
            stdin=pipe, stdout=pipe, stderr=asyncio.subprocess.DEVNULL, limit=ANSWER_BYTES_MAX,
        )  # fmt: skip
    except OSError as error:
        return _failed(f"no process can be started: {error.strerror}")
    try:
        async with asyncio.timeout(DELIVERY_S_MAX):
            answer, _ = await process.communicate(json.dumps(order).encode())
        return dict(json.loads(answer))
    except TimeoutError:
        return _failed(f"the server is too slow: nothing was sent within {DELIVERY_S_MAX:.0f} s")
    except ValueError:
        return _failed(f"the process that sends alerts ended with {process.returncode}")
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()


def _failed(problem: str) -> Json:
    return {"is_delivered": False, "problem": problem, "mend": "atoll doctor looks at this machine"}
