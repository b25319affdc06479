"""Reads messages, values and times as devices write them."""

import codecs
import math
import re
from contextlib import suppress
from datetime import datetime
from typing import Any, Final
from zoneinfo import ZoneInfo

import jmespath
import orjson

MESSAGE_BYTES_MAX: Final = 64 << 10
"""Room for some thousand samples of a vibration sensor."""
NESTING_MAX: Final = 100
"""Levels of lists and objects. orjson reads more of them than it writes."""
CLOCK_SET_S: Final = 1e9
"""September 2001. A clock that has not been set begins in 1970 or 2000."""
AHEAD_S_MAX: Final = 60.0
ABSENT: Final = object()
"""The result of a path that leads nowhere, as opposed to one that leads to null."""
DROPPED_JSON: Final = b"{\x01"
DROPPED_OTHER: Final = b"\x01"
"""These stand for payloads that are not kept. No mapping can read them, not even as a word."""

_SWITCH: Final = {"on": 1, "true": 1, "off": 0, "false": 0}
_NOT_FINITE: Final = r"[-+]?(?:nan|inf(?:inity)?)"
_GAP: Final = re.compile(f"{_NOT_FINITE}|null", re.IGNORECASE)
_STRING_OR_NOT_FINITE: Final = re.compile(rf'("(?:[^"\\]|\\.)*+"?)|{_NOT_FINITE}', re.IGNORECASE | re.DOTALL)
_YEAR_FIRST: Final = re.compile(r"^(\d{4})[./](\d\d)[./]")
_WORD: Final = re.compile(r"(?!(?:online|offline)$)[\w.+-]{1,64}", re.IGNORECASE)
"""The two exceptions are last wills, which share a wildcard with the readings."""
_JSON_START: Final = re.compile(
    rf'[\s\0]*+(?:\{{|\[\s*+(?:[{{\["]|(?:-?\d[\d.]*+(?:e[-+]?\d+)?|true|false|null|{_NOT_FINITE})\s*+(?:,|\Z)))',
    re.IGNORECASE,
)
"""A list must go on like one, because lines of a log begin with "[INFO]" or "[12:00:00]"."""
_START_BYTES: Final = 4096
"""Enough for any indentation, so that a large message need not be decoded."""


def read_message(payload: bytes, *, takes_text: bool = False, bytes_max: int = MESSAGE_BYTES_MAX) -> Any:
    """Return JSON, in which ``nan`` is null, or a bare word; with ``takes_text``, any line.

    Raises:
        ValueError: it is none of these, too large, or too deep.
    """
    if len(payload) > bytes_max:
        raise ValueError("too large")
    try:
        value = orjson.loads(payload)
    except ValueError:
        try:
            text = payload.decode("utf-8-sig")
        except UnicodeError:  # firmware that writes the degree sign as one byte
            text = payload.decode("latin-1")
        text = text.strip(" \t\r\n\0")
        try:
            value = orjson.loads(_STRING_OR_NOT_FINITE.sub(lambda found: found[1] or "null", text))
        except ValueError:
            is_line = text.isprintable() and text[:1] not in '{["'
            if not (is_line if takes_text else _WORD.fullmatch(text)):
                raise
            return text
    if _is_too_deep(value):
        raise ValueError("too deep")
    return value


def begins_as_json(payload: bytes) -> bool:
    """Whether a message was meant as a JSON object or list, unlike a picture or a word such as "offline"."""
    is_utf_16 = payload.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    start = payload[:_START_BYTES].decode("utf-16" if is_utf_16 else "utf-8-sig", errors="replace")
    return _JSON_START.match(start) is not None


def _is_too_deep(value: object, levels: int = NESTING_MAX) -> bool:
    if not isinstance(value, dict | list):
        return False
    items = value.values() if isinstance(value, dict) else value
    return not levels or any(_is_too_deep(item, levels - 1) for item in items if isinstance(item, dict | list))


def value_at(message: dict[str, Any], path: str) -> Any:
    """Return the value at a key, at keys with dots between them, or at a JMESPath; otherwise ``ABSENT``."""
    with suppress(KeyError, TypeError):
        value: Any = message
        for key in [path] if path in message else path.split("."):
            value = value[key]
        return value
    with suppress(ValueError, TypeError, ArithmeticError):  # such as avg() of a text
        if (value := jmespath.search(path, message)) is not None:
            orjson.dumps(value)  # raises for what is no JSON, such as a sum beyond 64 bits
            return value
    return ABSENT


def is_gap(value: Any) -> bool:
    """Whether a device has said that it has no value."""
    return value is None or (isinstance(value, str) and _GAP.fullmatch(value.strip()) is not None)


def number_of(value: Any) -> float | None:
    """Return the number that a value such as ``"21.5"``, ``"ON"`` or ``true`` stands for, if any."""
    if isinstance(value, str):
        word = value.strip().lower()
        try:
            value = (
                _SWITCH[word] if word in _SWITCH else int(word) if re.fullmatch(r"-?\d{1,18}", word) else float(word)
            )
        except ValueError:
            return None
    if isinstance(value, int):
        return int(value)
    return value if isinstance(value, float) and math.isfinite(value) else None


def unix_time(value: Any, time_zone: str, now: float) -> float:
    """Read ISO 8601, or seconds, milliseconds, microseconds or nanoseconds since 1970.

    Raises:
        ValueError: the time cannot be used. The text says why, without repeating it.
    """
    if (seconds := number_of(value)) is not None:
        while seconds > 100 * CLOCK_SET_S:
            seconds /= 1000
    else:
        try:
            moment = datetime.fromisoformat(_YEAR_FIRST.sub(r"\1-\2-", value.strip()))
        except (AttributeError, ValueError):
            raise ValueError("its time is missing, or neither ISO 8601 nor a Unix time; check `time`") from None
        if not (zone := moment.tzinfo or (ZoneInfo(time_zone) if time_zone else None)):
            raise ValueError("its time has no zone; set the source's `time_zone`")
        # An hour occurs twice when summer time ends.
        first, second = sorted(moment.replace(tzinfo=zone, fold=fold).timestamp() for fold in (0, 1))
        seconds = second if second <= now + AHEAD_S_MAX else first
    if not CLOCK_SET_S <= seconds <= now + AHEAD_S_MAX:
        raise ValueError("its clock is not set, or is ahead; check it and the source's `time_zone`")
    return seconds
