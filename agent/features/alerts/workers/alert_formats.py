"""Puts an alert into the form that a service accepts.

Texts may come from other sites and from libraries, so each form shows them as plain text that mentions nobody.

Sources: Slack's "Formatting message text"; the Teams connector's "When a Teams webhook request is received" and the
schema of Adaptive Cards 1.2; Discord's "Execute Webhook"; PagerDuty's "Events API v2"; Alertmanager's "Alerts API".
"""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any, Final
from urllib.parse import SplitResult, parse_qsl, urlencode

from agent import __version__

PAGERDUTY_URL: Final = "https://events.pagerduty.com/v2/enqueue"
CHAT_CHARS_MAX: Final = 4000
"""Slack splits longer messages, and with ``TEAMS_LINES_MAX`` a card stays well below the 28 KB of Teams."""
TEAMS_LINES_MAX: Final = 80
DISCORD_CHARS_MAX: Final = 2000
SUMMARY_CHARS_MAX: Final = 1024
"""PagerDuty's limit for a summary."""
SUPPRESS_EMBEDS: Final = 1 << 2
FIRING_S: Final = 900.0
"""Alertmanager resolves an alert that is not repeated within this time. It covers a restart of the site that sends it,
until the other sites have told it again what is still wrong (``agent.features.alerts.logic.remote_alerts``)."""
TEST_FIRING_S: Final = 120.0
"""Longer than Alertmanager's usual wait of 30 s before it notifies."""
_NOTHING: Final = "\u200b"
"""A space without width, which keeps characters from being read as markup."""
_HEADINGS: Final = {"begun": "problem", "over": "resolved", "test": "test"}

Message = Mapping[str, Any]
"""Keys: id, site, state (``begun``, ``over`` or ``test``), at (Unix time), title, text, causes [{text, fix}]."""


@dataclass(frozen=True, slots=True)
class Event:
    """One cause that has begun or is over, for services that follow each cause by itself."""

    cluster: str
    site: str
    """Empty if it concerns the whole cluster: another site may then report that it is over."""
    key: str
    """Identifies the cause, together with ``cluster`` and ``site``, for as long as the cause lasts."""
    text: str
    fix: str
    state: str
    """As in ``Message``."""
    at_s: float


def address(form: str, url: SplitResult) -> SplitResult:
    """Where requests go if the operator has given ``url``."""
    if form == "alertmanager":
        base = url.path.rstrip("/").removesuffix("/api/v2/alerts")
        return url._replace(path=f"{base}/api/v2/alerts")
    if form == "discord":  # otherwise it reports success before it has stored the message
        return url._replace(query=urlencode(dict(parse_qsl(url.query)) | {"wait": "true"}))
    return url


def user_agent(form: str) -> str:
    """Discord may block requests without its own pattern."""
    return f"DiscordBot (atoll, {__version__})" if form == "discord" else "atoll"


def bodies(form: str, message: Message, events: Sequence[Event], key: str, wall_s: float) -> list[object]:
    """The JSON of each request, in order. ``key``: PagerDuty's routing key."""
    match form:
        case "slack":
            return [_slack(message)]
        case "teams":
            return [_teams(message)]
        case "discord":
            return [_discord(message)]
        case "pagerduty":
            return [body for event in events for body in _pagerduty(event, key)]
        case "alertmanager":
            return [[_alertmanager(event, wall_s) for event in events]]
        case _:
            return [dict(message)]


def _slack(message: Message) -> object:
    text = _cut(f"{_heading(message)}\n{_printable(message['text'])}", CHAT_CHARS_MAX)
    # Mentions and links with other names are written in angle brackets.
    text = text.replace("&", "&amp;").replace("<", "&lt;").replace(">", "&gt;")
    return {"text": text, "mrkdwn": False, "unfurl_links": False, "unfurl_media": False}


def _teams(message: Message) -> object:
    # Unlike a TextBlock, a TextRun has no Markdown; only dates in double braces are replaced.
    text = _cut(_printable(message["text"]).replace("{", "{" + _NOTHING), CHAT_CHARS_MAX)
    lines = [line for line in text.split("\n") if line.strip()]
    if len(lines) > TEAMS_LINES_MAX:
        lines[TEAMS_LINES_MAX:] = ["…"]
    color = "attention" if message["state"] == "begun" else "good"
    heading = {"type": "TextRun", "text": _heading(message), "weight": "bolder", "color": color}
    runs = [heading, *({"type": "TextRun", "text": line} for line in lines)]
    card = {
        "$schema": "http://adaptivecards.io/schemas/adaptive-card.json",
        "type": "AdaptiveCard",
        "version": "1.2",
        "body": [{"type": "RichTextBlock", "inlines": [run]} for run in runs],
    }
    kind = "application/vnd.microsoft.card.adaptive"
    return {"type": "message", "attachments": [{"contentType": kind, "contentUrl": None, "content": card}]}


def _discord(message: Message) -> object:
    # Nothing in a code block is markup, except the three backticks that end it.
    start, end = f"**{_heading(message)}**\n```\n", "\n```"
    text = _printable(message["text"]).replace("``", f"`{_NOTHING}`{_NOTHING}")
    content = start + _cut(text, DISCORD_CHARS_MAX - len(start + end)) + end
    return {"content": content, "allowed_mentions": {"parse": []}, "flags": SUPPRESS_EMBEDS}


def _pagerduty(event: Event, routing_key: str) -> list[object]:
    """A test is resolved at once."""
    subject = f"{event.cluster}\n{event.site}\n{event.key}".encode()
    keys = {"routing_key": routing_key, "dedup_key": f"atoll-{hashlib.sha256(subject).hexdigest()}"}
    payload = {
        "summary": _cut(_summary(event), SUMMARY_CHARS_MAX),
        "source": event.site or f"cluster {event.cluster}",
        "severity": _severity(event, "error"),
        "timestamp": _time(event.at_s),
        "group": event.cluster,
        "custom_details": {"text": _printable(event.text), "fix": _printable(event.fix)},
    }
    trigger = {**keys, "event_action": "trigger", "payload": payload, "client": "Atoll"}
    resolve = {**keys, "event_action": "resolve"}
    return {"begun": [trigger], "over": [resolve], "test": [trigger, resolve]}[event.state]  # type: ignore[return-value]


def _alertmanager(event: Event, wall_s: float) -> object:
    labels = {
        "alertname": "Atoll",
        "cluster": event.cluster,
        "site": event.site,
        "cause": _printable(event.key),
        "severity": _severity(event, "warning"),
    }
    starts_s = min(event.at_s, wall_s)
    ends_s = {"begun": wall_s + FIRING_S, "over": starts_s, "test": wall_s + TEST_FIRING_S}
    return {
        "labels": {name: value for name, value in labels.items() if value},
        "annotations": {"summary": _summary(event), "description": _printable(event.fix)},
        "startsAt": _time(starts_s),
        "endsAt": _time(ends_s[event.state]),
    }


def _severity(event: Event, usual: str) -> str:
    return "info" if event.state == "test" else usual


def _heading(message: Message) -> str:
    return f"Atoll, {message['site']}: {_HEADINGS[message['state']]}"


def _summary(event: Event) -> str:
    text = " ".join(_printable(event.text).split()) or "a problem"
    return f"{event.site}: {text}" if event.site else text


def _time(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).isoformat(timespec="milliseconds")


def _printable(text: str) -> str:
    return "".join(char if char.isprintable() or char == "\n" else " " for char in text)


def _cut(text: str, chars_max: int) -> str:
    """Shorten a text; an emoji counts as two characters, as for services that are written in JavaScript."""
    units = text.encode("utf-16-le")
    if len(units) <= 2 * chars_max:
        return text
    return units[: 2 * (chars_max - 1)].decode("utf-16-le", errors="ignore") + "…"
