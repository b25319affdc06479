"""Converts and checks the command line's arguments (``type=`` of ``argparse``)."""

import argparse
import re
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

from agent.cli.shared.text_files import read_text
from agent.foundation.errors import AtollError
from agent.foundation.valid_name_patterns import JOB_ID, JURISDICTION, MODEL, NAME, SCOPE
from agent.wire.limits import DOCUMENT_BYTES_MAX, MEMBERS_MAX, PATTERNS_MAX

if TYPE_CHECKING:
    from agent.wire.catalog_documents import Stamp


DEFAULT_CONFIG = Path("/etc/atoll/atoll.toml")
TIERS = ("edge", "regional", "core")
REPLICAS_MAX = 10_000
"""As ``Deployment.replicas``."""


_DURATION = re.compile(r"(\d{1,7})\s*([smhd]?)")
_UNIT_S = {"": 1, "s": 1, "m": 60, "h": 3600, "d": 86_400}


def name(text: str) -> str:
    """A name of a site, region or job."""
    if not NAME.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"{text[:80]!r} is not a name: lower-case letters, digits and . _ - (at most 64)"
        )
    return text


def label(text: str) -> str:
    """A jurisdiction, such as ``DE``."""
    if not JURISDICTION.fullmatch(text):
        from agent.foundation.countries import meant  # noqa: PLC0415 - only for this message

        raise argparse.ArgumentTypeError(
            f"{text!r} is not a jurisdiction: write {meant(text) or 'its code, such as DE'}"
        )
    return text


def address(text: str) -> str:
    """A host name or an IP address, with or without a port."""
    from agent.config.field_validators import host_with_any_port  # noqa: PLC0415 - for two verbs

    if wrong := host_with_any_port(text):
        raise argparse.ArgumentTypeError(f"the address {wrong}")
    return text


def host(text: str) -> str:
    """A host name or an IP address, without a port."""
    from agent.config.field_validators import host_name  # noqa: PLC0415 - for one verb

    if wrong := host_name(text):
        raise argparse.ArgumentTypeError(f"the address {wrong}")
    return text


def names(text: str) -> tuple[str, ...]:
    """Names separated by commas."""
    return tuple(dict.fromkeys(name(part.strip()) for part in text.split(",")))


def cells(text: str) -> tuple[str, ...]:
    """Texts separated by commas; one that has a comma stands in double quotes, as in a CSV file."""
    import csv  # noqa: PLC0415 - for one verb

    try:
        found = [name.strip() for name in next(csv.reader([text], skipinitialspace=True))]
    except csv.Error:
        found = []
    if not found or not all(found):
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a list such as a,b")
    return tuple(found)


def column_cells(text: str) -> tuple[str, tuple[str, ...]]:
    """``COLUMN=A,B``."""
    column, _, rest = text.partition("=")
    if not column.strip() or not rest:
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not of the form COLUMN=VALUE")
    return column.strip(), cells(rest)


def sites(text: str) -> tuple[str, ...]:
    """Names of sites separated by commas, or ``@FILE`` with names separated by commas or white space."""
    if text.startswith("@"):
        try:
            listed = read_text(Path(text[1:]), DOCUMENT_BYTES_MAX)
        except AtollError as error:
            raise argparse.ArgumentTypeError(str(error)) from None
        if not (parts := listed.replace(",", " ").split()):  # an empty list would mean all sites
            raise argparse.ArgumentTypeError(f"{text[1:]} names no site")
        text = ",".join(parts)
    if len(found := names(text)) > MEMBERS_MAX:
        raise argparse.ArgumentTypeError(f"{len(found)} sites are named; the limit is {MEMBERS_MAX}")
    return found


def count(text: str) -> int:
    """A whole number from 1 on, such as how many sites or lines."""
    if not (text.isascii() and text.isdigit() and 0 < int(text) <= REPLICAS_MAX):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 1 to {REPLICAS_MAX}")
    return int(text)


def port(text: str) -> int:
    """A TCP port."""
    if not (text.isascii() and text.isdigit() and 0 < int(text) < 1 << 16):
        raise argparse.ArgumentTypeError(f"{text!r} is not a port: a number from 1 to 65535")
    return int(text)


def count_or_zero(text: str) -> int:
    """As ``count``, from 0 on."""
    return 0 if text == "0" else count(text)


def limit_or_none(text: str) -> int:
    """A rate or a quota; 0 for the word ``none``, since the number 0 could also mean that nothing is allowed."""
    if text == "none":
        return 0
    if not (text.isascii() and text.isdigit() and int(text) > 0):
        raise argparse.ArgumentTypeError(f"{text!r} is neither a whole number from 1 on, nor none")
    return int(text)


def share(text: str) -> float:
    """A share of samples, from 0.01 to 0.9."""
    if not re.fullmatch(r"0?\.\d{1,6}", text) or not 0.01 <= float(text) <= 0.9:  # noqa: PLR2004 - as in settings
        raise argparse.ArgumentTypeError(f"{text!r} is not a share from 0.01 to 0.9")
    return float(text)


def epsilon(text: str) -> float:
    """An epsilon of differential privacy."""
    if not re.fullmatch(r"\d{1,5}(\.\d{1,6})?", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not an epsilon such as 0.5 or 3")
    return float(text)


def temperature(text: str) -> float:
    """How freely a language model chooses its words, from 0 to 2."""
    if not re.fullmatch(r"[0-2](\.\d{1,6})?", text) or float(text) > 2:  # noqa: PLR2004 - as in OpenAI's API
        raise argparse.ArgumentTypeError(f"{text!r} is not a number from 0 to 2")
    return float(text)


def mebibytes(text: str) -> int:
    """An amount of memory given in MiB, in bytes."""
    if not (text.isascii() and text.isdigit() and len(text) <= len(str(1 << 30))):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of MiB")
    return int(text) << 20


def watts(text: str) -> float:
    """An amount of power in watts."""
    if not re.fullmatch(r"\d{1,6}(\.\d{1,3})?", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a number of watts")
    return float(text)


def positive(text: str) -> float:
    """A number above 0, such as 0.5, 200 or 135e6."""
    if not re.fullmatch(r"\d{1,12}(\.\d{1,6})?(e\d)?", text) or not float(text):
        raise argparse.ArgumentTypeError(f"{text[:80]!r} is not a number above 0, such as 0.5, 200 or 135e6")
    return float(text)


def tiers(text: str) -> tuple[str, ...]:
    """Tiers separated by commas."""
    found = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    for tier in found:
        if tier not in TIERS:
            raise argparse.ArgumentTypeError(f"{tier!r} is not a tier: {', '.join(TIERS)}")
    return found


def labels(text: str) -> tuple[str, ...]:
    """Jurisdictions separated by commas."""
    return tuple(dict.fromkeys(label(part.strip()) for part in text.split(",")))


def model_name(text: str) -> str:
    """The name of a model, or of one of its versions."""
    if not MODEL.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a model name or version: letters, digits and . _ - (at most 64)"
        )
    return text


def model(text: str) -> str:
    """``NAME`` or ``NAME:VERSION``."""
    for part in text.split(":", 1):
        model_name(part)
    return text


def model_version(text: str) -> str:
    """``NAME:VERSION``."""
    if ":" not in text:
        raise argparse.ArgumentTypeError(f"{text!r} has no version; write NAME:VERSION")
    return model(text)


def job(text: str) -> str:
    """A job's id: ``name-xxxxxxxx``."""
    if not JOB_ID.fullmatch(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a job id; `atoll job list` shows them")
    return text


def seconds(text: str) -> float:
    """A duration such as ``90s``, ``30m``, ``1h`` or ``7d``, in seconds."""
    match = _DURATION.fullmatch(text.strip())
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 90s, 30m, 1h or 7d")
    return float(int(match[1]) * _UNIT_S[match[2]])


def seconds_or_never(text: str) -> float:
    """A duration; infinite for the word ``never``."""
    return float("inf") if text == "never" else seconds(text)


def patterns(text: str) -> tuple[str, ...]:
    """Names of models separated by commas, in which ``*`` stands for any letters."""
    found = tuple(dict.fromkeys(part.strip() for part in text.split(",")))
    for pattern in found:
        if not MODEL.fullmatch(pattern.replace("*", "x")):
            raise argparse.ArgumentTypeError(f"{pattern!r} is not a pattern: letters, digits and . _ - * (at most 64)")
    if len(found) > PATTERNS_MAX:
        raise argparse.ArgumentTypeError(f"{len(found)} patterns are given; the limit is {PATTERNS_MAX}")
    return found


def patterns_or_any(text: str) -> tuple[str, ...]:
    """Patterns; none of them for the word ``any``."""
    return () if text == "any" else patterns(text)


def patterns_or_none(text: str) -> tuple[str, ...]:
    """Patterns; none of them for the word ``none``."""
    return () if text == "none" else patterns(text)


def absolute(text: str) -> Path:
    """A folder, made absolute: settings do not depend on where they were written."""
    return Path(text).absolute()


def scope(text: str) -> str:
    """What a token is for."""
    if not SCOPE.fullmatch(text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a scope: infer:MODEL, infer:* (any model), events:STREAM, events:*, read or repository"
        )
    return text


def moment(text: str) -> datetime:
    """A day, or a time of it, in UTC."""
    try:
        found = datetime.fromisoformat(text)
    except ValueError:
        raise argparse.ArgumentTypeError(f"{text!r} is not a date such as 2026-11-26 or 2026-11-26T17:00") from None
    return found if found.tzinfo else found.replace(tzinfo=UTC)


def cluster(text: str) -> bytes:
    """A cluster's id."""
    if not re.fullmatch("[0-9a-f]{64}", text):
        raise argparse.ArgumentTypeError(
            f"{text!r} is not a cluster id: 64 hexadecimal digits, as in atoll status --json"
        )
    return bytes.fromhex(text)


_STAMP = re.compile(r"(\d{1,16})\.(\d{1,9})")


def stamp(text: str) -> "Stamp":
    """A document's stamp as ``atoll history`` shows it."""
    from agent.wire.catalog_documents import Stamp  # noqa: PLC0415 - other verbs need not wait for it

    match = _STAMP.fullmatch(text)
    if match is None:
        raise argparse.ArgumentTypeError(f"{text!r} is not a stamp; atoll history shows them")
    return Stamp(int(match[1]), int(match[2]))


def digest(text: str) -> str:
    """The digest of the code of a job or model, or its first digits."""
    if not re.fullmatch("[0-9a-f]{4,64}", text.lower()):
        raise argparse.ArgumentTypeError(f"{text!r} is not a digest: at least 4 digits, as in `atoll code list`")
    return text.lower()


def site(text: str) -> str:
    """A site's name, or the first 8 or more hex digits of its id."""
    if re.fullmatch(r"[0-9a-f]{8,64}", text):
        return text
    return name(text)


def labels_or_any(text: str) -> tuple[str, ...]:
    """Jurisdictions; none of them for the word ``any``."""
    return () if text == "any" else labels(text)


def labels_or_none(text: str) -> tuple[str, ...]:
    """Jurisdictions; none of them for the word ``none``."""
    return () if text == "none" else labels(text)


WAVES_MAX = 8
"""As ``Rollout.waves``."""


def waves(text: str) -> tuple[float, ...]:
    """Ascending percentages."""
    parts = [part.strip() for part in text.split(",")]
    found = tuple(float(part) for part in parts if part.isdecimal())
    is_fit = len(found) == len(parts) <= WAVES_MAX and list(found) == sorted(set(found))
    if not is_fit or not 0 < found[0] <= found[-1] <= 100:  # noqa: PLR2004 - percent
        raise argparse.ArgumentTypeError(f"{text!r} is not a list of ascending percentages such as 10,50")
    return found
