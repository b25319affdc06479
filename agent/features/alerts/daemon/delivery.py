"""The channels of a site's alerts, and the process that sends one message (``workers.alert_delivery``)."""

import json
from collections.abc import Sequence
from dataclasses import asdict
from typing import Final
from urllib.parse import urlsplit

from agent.daemon.api.json_bodies import Json
from agent.drivers.network.http_proxy import Proxy
from agent.drivers.system.python_command import module_command
from agent.drivers.system.short_process import run_process_async
from agent.features.alerts.logic.alerts import SHARED, Alert
from agent.features.alerts.logic.messages import Message
from agent.features.alerts.settings import AlertsSection, ReceiverSection

DELIVERY_S_MAX: Final = 60.0
"""Time limit of a delivery. Sending a mail takes a dozen replies of about a second; PagerDuty takes up to 50 s."""
_RECEIVER: Final = "receiver "
"""How the channel of ``[alerts.receivers.NAME]`` begins."""


def channels(settings: AlertsSection, *formats: str) -> tuple[str, ...]:
    """How messages go out; with ``formats``, only the receivers of these."""
    named = tuple(
        _RECEIVER + name for name, receiver in settings.receivers.items() if not formats or receiver.format in formats
    )
    plain = ("webhook",) * bool(settings.webhook) + ("mail",) * bool(settings.mail_to)
    return named if formats else plain + named


def receiver(settings: AlertsSection, channel: str) -> str:
    """Who gets the messages, for people; a webhook's whole address is a secret."""
    if channel == "webhook":
        return f"the webhook at {urlsplit(settings.webhook or '').hostname}"
    if channel == "mail":
        return ", ".join(settings.mail_to)
    name = channel.removeprefix(_RECEIVER)
    return f"{name} ({settings.receivers[name].format})"


def as_json(message: Message) -> Json:
    """The message as a webhook gets it."""
    return {
        "id": message.id,
        "site": message.site,
        "state": "over" if message.is_over else "begun",
        "at": message.at_s,
        "title": message.title,
        "text": message.text,
        "causes": [{"text": cause.text, "fix": cause.fix} for cause in message.causes],
    }


def as_event(cluster: str, site: str, alert: Alert) -> Json:
    """Return the fields of ``workers.alert_formats.Event``; ``site`` is the site that sends the alert."""
    cause = alert.cause
    return {
        "cluster": cluster,
        "site": "" if cause.group in SHARED else site,
        "key": cause.key,
        "text": cause.text,
        "fix": cause.fix,
        "state": "begun" if alert.is_open else "over",
        "at_s": alert.at_s,
    }


async def send(
    settings: AlertsSection, channel: str, message: Json, events: Sequence[Json], proxy: Proxy | None
) -> Json:
    """Send a message in a process of its own; the keys of ``workers.alert_delivery.DeliveryResult``."""
    order = {"channel": channel, "settings": _settings_of(settings, channel), "message": message, "events": events}
    if settings.use_proxy and proxy is not None:
        order["proxy"] = asdict(proxy)
    command = module_command("agent.features.alerts.workers.alert_delivery")
    done = await run_process_async(command, DELIVERY_S_MAX, stdin=json.dumps(order, default=str).encode())
    if done.is_late:
        return failed(f"the server is too slow: nothing was sent within {DELIVERY_S_MAX:.0f} s")
    try:
        return dict(json.loads(done.output))
    except ValueError:
        return failed(f"nothing was sent: {done.failure or 'the process gave no response'}")


def _settings_of(settings: AlertsSection, channel: str) -> Json:
    if channel == "webhook":
        return asdict(ReceiverSection(url=settings.webhook or "", key_file=settings.webhook_secret_file))
    if channel != "mail":
        return asdict(settings.receivers[channel.removeprefix(_RECEIVER)])
    user = settings.mail_user if "@" in settings.mail_user else ""
    return {
        "mail_server": settings.mail_server,
        "mail_to": settings.mail_to,
        "mail_from": settings.mail_from or user or "".join(settings.mail_to[:1]),
        "mail_security": settings.mail_security,
        "mail_user": settings.mail_user,
        "mail_password_file": settings.mail_password_file,
    }


def failed(problem: str) -> Json:
    """Return the result of a delivery that failed for another reason than a server's refusal."""
    return {"is_delivered": False, "problem": problem, "mend": "atoll doctor looks at this machine"}
