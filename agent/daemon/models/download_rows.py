"""Checks what other sites say of their downloads, and adds what only all answers together show."""

from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple, TypeVar

from agent.daemon.models.cluster_request_stats import MODELS_TOLD_MAX
from agent.daemon.models.own_downloads import SOURCES_TOLD_MAX
from agent.wire.answers.downloads import PendingModel, SiteDownloads, UnservedModel
from agent.wire.answers.site_download import Download

LIMIT_USED_MIN: Final = 0.6
"""Sources are held back by their upload limits if their receivers get this share of them; rates are only estimates."""
NAMES_SHOWN_MAX: Final = 3
_TYPES: Final = {"kind": str, "name": str, "version": str, "bytes": int, "total_bytes": int, "waits_for_hours": str}
_UNSERVED_TYPES: Final = {"name": str, "version": str, "reason": str}
_FIGURES: Final = ("resumes_in_s", "bytes_per_s", "left_s", "received_bytes", "received_bytes_per_s", "saved_bytes")
_OPTIONAL_TYPES: Final = {**dict.fromkeys(_FIGURES, int), "sources": list, "waits_for": str, "why": str}
Row = TypeVar("Row", Download, UnservedModel, PendingModel)


class SiteRows(NamedTuple):
    """The well-formed parts of a site's answer."""

    downloads: list[Download]
    unserved: list[UnservedModel]
    pending: list[PendingModel]
    source_id: str
    upload_bytes_per_s: int
    """0: no limit is known."""


def read_site_rows(reply: SiteDownloads, site: str) -> SiteRows:
    """Return the well-formed parts of a site's answer, with its name in each row."""
    downloads = _read_rows(reply.downloads, Download, _TYPES, site)
    for row in downloads:
        if "sources" in row:
            row.sources = [source for source in row.sources[:SOURCES_TOLD_MAX] if type(source) is str]
    has_limit = _is_valid(reply.source_id, str) and _is_valid(reply.upload_bytes_per_s, int)
    return SiteRows(
        downloads,
        _read_rows(reply.unserved, UnservedModel, _UNSERVED_TYPES, site),
        _read_rows(reply.pending, PendingModel, {**_UNSERVED_TYPES, "state": str, "is_working": bool}, site),
        *((reply.source_id, reply.upload_bytes_per_s) if has_limit else ("", 0)),
    )


def _read_rows(rows: Sequence[object], row_type: type[Row], types: Mapping[str, type], site: str) -> list[Row]:
    found = []
    for row in rows[: MODELS_TOLD_MAX + 1] if isinstance(rows, list | tuple) else ():
        if isinstance(row, dict) and all(_is_valid(row.get(key), kind) for key, kind in types.items()):
            wrong = {key for key, kind in _OPTIONAL_TYPES.items() if not _is_valid(row.get(key), kind)}
            found.append(row_type.read({key: row[key] for key in row if key not in wrong} | {"site": site}))
    return found


def _is_valid(value: object, kind: type) -> bool:
    return type(value) is kind and not (isinstance(value, int) and value < 0)


def mark_upload_limits(answers: Mapping[str, SiteRows]) -> list[Download]:
    """Return all downloads; those whose sources send as fast as their operators allow say so."""
    limited = {told.source_id: site for site, told in answers.items() if told.upload_bytes_per_s}
    rows = [Download.read(row) for told in answers.values() for row in told.downloads]
    receivers: dict[str, set[int]] = {}
    for index, row in enumerate(rows):
        for source in row.sources:
            receivers.setdefault(source, set()).add(index)
    for row in rows:
        if row.waits_for or not row.sources or not all(source in limited for source in row.sources):
            continue
        names = sorted(limited[source] for source in row.sources)
        sharing = set[int]().union(*(receivers[source] for source in row.sources))
        received = sum(rows[index].received_bytes_per_s or 0 for index in sharing)
        if received >= LIMIT_USED_MIN * sum(answers[name].upload_bytes_per_s for name in names):
            where = ", ".join(names) if len(names) <= NAMES_SHOWN_MAX else f"its {len(names)} sources"
            row.waits_for, row.why = "upload limit", f"limited by serving.blob_bytes_per_s at {where}"
    return rows
