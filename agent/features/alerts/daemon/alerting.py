"""Tells the operator by webhooks and e-mail what is wrong, and when it is over.

What to tell is decided by the feature's ``logic.alerts``. Each message is sent by a process of its own, so that no
server can hold up this one. What was told and what still waits is stored before anything is sent.

A site without ``[alerts]`` gives its messages to one that has them, and that may get what they tell of.
"""

import asyncio
import contextlib
import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from random import SystemRandom
from typing import Annotated, Any, Final

from aiohttp import web

from agent.daemon.api.data_provenance import Answerer, answer_with
from agent.daemon.api.json_bodies import Json, answer
from agent.daemon.core.findings import Audience, Finding, problem_if
from agent.daemon.core.site_names import name_of
from agent.daemon.core.site_questions import SiteQuestions, recipient_at
from agent.daemon.core.store_queries import read_meta
from agent.drivers.database.store import Store
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.system.clock import monotonic_s, wall_s
from agent.features.alerts.daemon.delivery import as_event, as_json, channels, failed, receiver, send
from agent.features.alerts.daemon.dormant import STORED_KEY
from agent.features.alerts.logic.alerts import ALERTS_MAX, NEXT_SITES, SHARED, Alert, Alerts, Cause, gone, senders
from agent.features.alerts.logic.answers import ChannelResult, ChannelResults
from agent.features.alerts.logic.messages import CAUSES_SHOWN, KEPT_S, MESSAGES_MAX, AlertOutbox, Message, compose
from agent.features.alerts.logic.remote_alerts import CONFIRM_S, REPEAT_S, RemoteAlerts, is_repeated
from agent.features.alerts.settings import AlertsSection
from agent.foundation.database_write_requests import Put
from agent.foundation.errors import AtollError, Busy, Malformed, Refused
from agent.foundation.ids import SiteId, short
from agent.logic.site.site import Site
from agent.wire.limits import QUESTION_BYTES_MAX
from agent.wire.messagepack_codec import AtMost, pack, unpack
from agent.wire.origin import Origin
from agent.wire.question_types import Nothing, OpenAlerts, SentAlerts
from agent.wire.questions import ALERTS, STILL_WRONG, TELL_OPERATOR

EVERY_S: Final = 10.0
"""Between two looks at what is wrong."""
STORED_BYTES_MAX: Final = 64 << 20
"""All that ``_Stored`` may hold; usually it has some hundred bytes."""
ANOTHER: Final = "site"
"""Channel through another site."""
RELAYED_MAX, RELAYED_WITHIN_S = 30, 3600.0
"""Messages that are taken from one site: even a stolen one cannot flood the operator."""
MEMBERS: Final = "members"
"""Key of the cause that no other site is heard."""

_log = logging.getLogger("atoll.alerts")


@dataclass(frozen=True, slots=True)
class _Stored:
    alerts: Annotated[tuple[Alert, ...], AtMost(2 * ALERTS_MAX)] = ()
    messages: Annotated[tuple[Message, ...], AtMost(MESSAGES_MAX)] = ()


@dataclass(frozen=True, slots=True)
class _StillWrong:
    alerts: Annotated[tuple[Alert, ...], AtMost(CAUSES_SHOWN)]


class Alerting:
    """The alerts of one site."""

    def __init__(
        self,
        settings: AlertsSection,
        site: Site,
        store: Store,
        questions: SiteQuestions,
        causes: Callable[[], Awaitable[Sequence[Cause]]],
        proxy: Proxy | None = None,
        started_at: float | None = None,
    ) -> None:
        """``causes`` returns all that is wrong now. ``started_at``: when the site has started; None: now."""
        self._started_at = monotonic_s() if started_at is None else started_at
        self._settings, self._site, self._store = settings, site, store
        self._questions, self._causes, self._proxy = questions, causes, proxy
        self._relayed: dict[str, deque[float]] = {}
        self._latest: Sequence[Cause] = ()
        self._alerts = Alerts((), settings.after_s, self._started_at)
        self._outbox = AlertOutbox((), self._channels)
        self._has_messages = {name: asyncio.Event() for name in self._channels}
        self._is_reconfigured = asyncio.Event()
        self._is_first = False
        """Whether this site sends the alerts about causes that every site sees."""
        self._lasting = RemoteAlerts()
        self._repeat_at: dict[str, float] = {}
        """When the open alerts are next sent again to each Alertmanager."""
        self._repeat_problems: dict[str, str] = {}
        self._confirmed: tuple[set[SiteId], float] = set(), 0.0
        """To which sites this one has last confirmed its open alerts, and when."""

    @property
    def _is_sender(self) -> bool:
        return self._settings.is_on

    @property
    def _channels(self) -> tuple[str, ...]:
        return channels(self._settings) or (ANOTHER,)

    def reconfigure(self, settings: AlertsSection) -> None:
        """Use these settings, also for the messages that wait."""
        if settings != self._settings:
            self._settings, self._alerts.after_s = settings, settings.after_s
            self._outbox.set_channels(self._channels)
            self._repeat_at, self._repeat_problems = {}, {}
            self._is_reconfigured.set()

    async def resume(self) -> None:
        """Go on where the last run has ended."""
        stored = await read_meta(self._store, STORED_KEY)
        if not stored:
            return
        try:
            kept = unpack(_Stored, stored, STORED_BYTES_MAX)
        except Malformed as error:
            _log.warning("the alerts that were sent before cannot be read: %s", error)
            return
        self._alerts = Alerts(kept.alerts, self._settings.after_s, self._started_at)
        self._outbox = AlertOutbox(kept.messages, self._channels)

    def questions(self) -> list[Answerer]:
        """What members may ask this site; it declines unless it sends alerts."""
        return [
            answer_with(ALERTS, self._answer_exchange),
            answer_with(TELL_OPERATOR, self._relay),
            answer_with(STILL_WRONG, self._answer_confirmation),
        ]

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
            causes = [cause for cause in causes if cause.key != MEMBERS]
        if not self._is_sender:
            causes = [cause for cause in causes if self._deliverer(cause.origins)]
        self._latest = causes
        self._alerts.observe(causes, monotonic_s())
        self._is_first = is_first = (
            self._is_sender
            and (not others or self._site.me < others[0])
            and not self._site.is_isolated  # then this site is gone, and not the others
        )
        is_second = self._is_sender and sum(other < self._site.me for other in others) == 1
        deputy_of = others[0] if is_second else None
        due = self._alerts.due(monotonic_s(), is_first=is_first, deputy_of=deputy_of)
        is_shared = any(cause.group in SHARED for cause in due)
        if is_shared and others:
            await self._exchange(others)
            due = self._alerts.due(monotonic_s(), is_first=is_first, deputy_of=deputy_of)
        if not due:
            return
        changed = self._alerts.tell(due, wall_s())
        per_cause = channels(self._settings, "pagerduty", "alertmanager")
        messages = compose(changed, self._site.identity.claims.name, self._channels, per_cause)
        for message in messages:
            _log.warning("alert: %s", message.title)
        if dropped := self._outbox.add(messages):
            _log.warning("%d alerts were dropped: too many wait", dropped)
        await self._save()
        self._wake()
        if is_shared and others:
            await self._exchange(others)

    def _deliverer(self, origins: Sequence[Origin]) -> SiteId | None:
        """The first other site that sends alerts and may get figures of these origins."""
        others = senders(self._site.swim.members().values())
        return next((site for site in others if not origins or recipient_at(self._site, site).may_get(origins)), None)

    def _are_all_told(self) -> bool:
        """Whether the operator knows of each other site that it is gone, so that "none is heard" is no news."""
        told = {alert.cause.key for alert in self._alerts.told if alert.is_open}
        others = self._site.swim.members().values()
        return all(member.state == "left" or member.site.hex() in told for member in others)

    async def _exchange(self, others: Sequence[SiteId]) -> None:
        """Learn what the next sites have told of others, and let them know what this one has."""
        ours: SentAlerts = {"told": self._alerts.shared()}
        for site in others[:NEXT_SITES]:
            identity = self._site.identities.get(site)
            if identity is None:
                continue
            try:
                theirs = await self._questions.ask(identity.claims.name, ALERTS, ours)
                self._learn(theirs)
            except AtollError as error:
                _log.info("%s does not report which alerts it has sent: %s", identity.claims.name, error)

    async def _answer_exchange(self, arguments: Mapping[str, Any], _: str) -> SentAlerts:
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
            await self._store.commit((Put("meta", {"key": STORED_KEY, "value": stored}),))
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
                await self._repeat(channel)
                with contextlib.suppress(TimeoutError):
                    # Random, because many sites may retry at the same server or site.
                    async with asyncio.timeout(EVERY_S * SystemRandom().uniform(0.5, 1.0)):
                        await self._has_messages[channel].wait()
                continue
            try:
                outcome = await self._send(channel, message)
            except Exception:  # noqa: BLE001 - the message is stored, so the site would stop again and again
                _log.exception("sending an alert")
                outcome = failed("a defect in the agent; its log has the details")
            if channel not in self._channels:
                break
            if outcome["is_delivered"]:
                self._outbox.delivered(message, channel)
                await self._save()
            else:
                wait_s, is_rejected = outcome.get("retry_after_s", 0.0), outcome.get("is_rejected", False)
                self._outbox.failed(
                    message, channel, outcome["problem"], monotonic_s(), wait_s, is_rejected=is_rejected
                )
                _log.warning("an alert waits: %s", outcome["problem"])
        del self._has_messages[channel]

    async def _send(self, channel: str, message: Message) -> Json:
        if channel == ANOTHER:
            return await self._hand_over(message)
        events = [as_event(self._cluster, message.site, alert) for alert in message.alerts]
        return await send(self._settings, channel, as_json(message), events, self._proxy)

    @property
    def _cluster(self) -> str:
        return short(self._site.identity.claims.cluster)

    async def _repeat(self, channel: str) -> None:
        """Send the open alerts again if this channel needs that now, and no message is waiting for it."""
        if any(channel in message.to for message in self._outbox.waiting):
            return
        if channel == ANOTHER:
            await self._confirm()
            return
        now = monotonic_s()
        is_due = now >= self._repeat_at.get(channel, now)
        if not is_due or channel not in channels(self._settings, "alertmanager"):
            return
        name = self._site.identity.claims.name
        own = [
            (name, alert)
            for alert in self._alerts.told
            if is_repeated(alert, wall_s()) and (self._is_first or alert.cause.group not in SHARED)
        ]
        events = [as_event(self._cluster, *pair) for pair in (*own, *self._lasting.current(now))]
        if events:
            self._repeat_at[channel] = now + REPEAT_S
            outcome = await send(self._settings, channel, {}, events, self._proxy)
            if not outcome["is_delivered"] and channel in self._channels:
                self._repeat_problems[channel] = outcome["problem"]
                return
        self._repeat_problems.pop(channel, None)

    async def _confirm(self) -> None:
        """Send this site's open alerts to the sites that deliver them."""
        by_site: dict[SiteId, list[Alert]] = {}
        for alert in self._alerts.told:
            if alert.is_open and alert.cause.group not in SHARED and (site := self._deliverer(alert.cause.origins)):
                by_site.setdefault(site, []).append(replace(alert, cause=replace(alert.cause, origins=())))
        last_to, last_at = self._confirmed
        if not by_site or (by_site.keys() == last_to and monotonic_s() < last_at + CONFIRM_S):
            return
        self._confirmed = {*by_site}, monotonic_s()
        for site, lasting in by_site.items():
            await self._confirm_to(site, lasting)

    async def _confirm_to(self, site: SiteId, lasting: Sequence[Alert]) -> None:
        body: OpenAlerts = {"alerts": ""}
        for count in range(min(len(lasting), CAUSES_SHOWN), 0, -1):  # as many as fit
            body = {"alerts": pack(_StillWrong(tuple(lasting[:count]))).hex()}
            if len(json.dumps(body)) <= QUESTION_BYTES_MAX:
                break
        with contextlib.suppress(AtollError):  # sites of earlier releases do not know the question
            await self._questions.ask(name_of(self._site, site), STILL_WRONG, body)

    async def _answer_confirmation(self, arguments: Mapping[str, Any], by: str) -> Nothing:
        self._require_sender()
        given, now_s = unpack(_StillWrong, _from_hex(arguments.get("alerts"))).alerts, wall_s()
        alerts = [
            Alert(_of_its_own(alert.cause), is_open=True, at_s=alert.at_s if 0 < alert.at_s < now_s else now_s)
            for alert in given
        ]
        self._lasting.confirmed(self._name_of_asker(by), alerts, monotonic_s())
        return {}

    def _name_of_asker(self, by: str) -> str:
        return next((name for site, name in self._names().items() if short(site) == by), by)

    async def _hand_over(self, message: Message) -> Json:
        """Let the first site that sends alerts tell the operator."""
        if message.site != self._site.identity.claims.name:
            # It was taken while this site sent alerts itself; the next one would count it as this site's.
            _log.warning("an alert is dropped, as this site has no receivers any more: it came from %s", message.site)
            return {"is_delivered": True}
        others = senders(self._site.swim.members().values())
        if not others:
            return failed("no site that sends alerts is heard")
        if (site := self._deliverer([origin for cause in message.causes for origin in cause.origins])) is None:
            # Waiting would hold up all later messages.
            _log.warning("an alert is dropped, as no site that sends alerts may get it: %s", message.title)
            return {"is_delivered": True}
        message = replace(message, causes=tuple(replace(cause, origins=()) for cause in message.causes))
        try:
            await self._questions.ask(
                name_of(self._site, site), TELL_OPERATOR, TELL_OPERATOR.arguments(message=pack(message).hex())
            )
        except AtollError as error:
            return failed(str(error))
        return {"is_delivered": True}

    async def _relay(self, arguments: Mapping[str, Any], by: str) -> Nothing:
        self._require_sender()
        now, recent = monotonic_s(), self._relayed.setdefault(by, deque(maxlen=RELAYED_MAX))
        if len(recent) == RELAYED_MAX and now - recent[0] < RELAYED_WITHIN_S:
            raise Busy("too many messages of this site", why=f"at most {RELAYED_MAX} an hour")
        message = unpack(Message, _from_hex(arguments.get("message")))
        if not message.causes:
            raise Malformed("a message without a cause")
        recent.append(now)
        site, causes = self._name_of_asker(by), tuple(map(_of_its_own, message.causes))
        # A site drops messages that are too old. So such a time is that of a wrong clock.
        at_s = message.at_s if 0 <= wall_s() - message.at_s < KEPT_S else wall_s()
        message = replace(message, site=site, at_s=at_s, causes=causes, to=self._channels)
        self._outbox.add([message])
        self._lasting.told(site, message.alerts, now)
        await self._save()
        self._wake()
        return {}

    async def test(self) -> list[ChannelResult]:
        """Send a test message through each channel.

        Raises:
            Refused: nobody gets alerts from here.
        """
        if not self._is_sender:
            raise Refused(
                "this site has no [alerts]",
                why=f"its settings name no receiver (alerts: {self.check().evidence})",
                mend=(
                    "name a webhook, a mail server or another receiver in [alerts] (docs/operate/alerts.md), "
                    "and run atoll reload"
                ),
            )
        name, at_s = self._site.identity.claims.name, wall_s()
        message = {
            "id": f"test-{at_s:.3f}",
            "site": name,
            "state": "test",
            "at": at_s,
            "title": f"{name}: a test",
            "text": f"This is a test by the site {name}. Alerts get through.",
            "causes": [],
        }
        cause = Cause(f"test-{at_s:.3f}", "a test; alerts get through", "")
        event = as_event(self._cluster, name, Alert(cause, is_open=True, at_s=at_s)) | {"state": "test"}
        settings, names = self._settings, self._channels
        outcomes = await asyncio.gather(*(send(settings, channel, message, [event], self._proxy) for channel in names))
        return [
            ChannelResult(channel=channel, to=receiver(settings, channel), **outcome)
            for channel, outcome in zip(names, outcomes, strict=True)
        ]

    def check(self) -> Finding:
        """Check that alerts are delivered. An alert could not report that failure."""
        problems = self._outbox.problems()
        to = ", ".join(receiver(self._settings, channel) for channel in channels(self._settings))
        if not self._is_sender:
            others = senders(self._site.swim.members().values())
            to = f"the site {name_of(self._site, others[0])}, which tells the operator" if others else "nobody"
        evidence = f"sent to {to}"
        if problems:
            evidence = f"{len(self._outbox.waiting)} wait: {'; '.join(problems.values())}"
        elif problems := self._repeat_problems:
            evidence = f"open alerts cannot be repeated: {'; '.join(problems.values())}"
        remedy = "atoll alert test says what helps"
        return Finding("alerts", problem_if(problems), evidence, remedy, readers=Audience.DOCTOR)

    def check_reach(self, origins: Sequence[Origin]) -> list[Finding]:
        """Warn if another site delivers this site's alerts, but may not get those about some of ``origins``."""
        if self._is_sender or not self._deliverer(()):
            return []
        names = ", ".join(
            sorted({origin.name or "labelled requests" for origin in origins if not self._deliverer([origin])})
        )
        evidence = (
            f"alerts about {names} reach nobody: a residency or a minimum privacy level keeps them"
            " from the sending sites"
        )
        remedy = "give this site its own [alerts]"
        return [Finding("alerts-withheld", "advice", evidence, remedy, readers=Audience.DOCTOR)] if names else []

    def routes(self) -> list[web.RouteDef]:
        """Routes of the admin API, for ``AdminServer.start``."""

        async def test(_: web.Request) -> web.Response:
            return answer(ChannelResults(results=await self.test()))

        return [web.post("/1/alerts/test", test)]


def _from_hex(given: object) -> bytes:
    try:
        return bytes.fromhex(given if isinstance(given, str) else "")
    except ValueError:
        raise Malformed("a message is not in hexadecimal") from None


def _of_its_own(cause: Cause) -> Cause:
    """Limit a cause to the site that reported it, so that no site can resolve an alert about other sites."""
    return replace(cause, group="") if cause.group in SHARED else cause
