"""Lists the applications that have an entry or a token, for ``atoll app list`` and the web UI."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import replace

from agent.features.applications.logic.answers import ApplicationRow
from agent.logic.catalog.toml_format import table_of
from agent.wire.answers.application_tokens import TokenRow
from agent.wire.documents.application import ApplicationEntry


def count_tokens(tokens: Iterable[TokenRow]) -> Counter[str]:
    """Return how many tokens of each application have neither expired nor been revoked."""
    return Counter(token.name for token in tokens if token.state in ("valid", "elsewhere", "suspended"))


def list_rows(entries: Mapping[str, ApplicationEntry], tokens: Iterable[TokenRow]) -> list[ApplicationRow]:
    """Return a row for each application, sorted by name."""
    counts = count_tokens(tokens)
    return [
        ApplicationRow(
            name=name,
            state=_find_state(entries.get(name), counts[name]),
            tokens=counts[name],
            entry=table_of(replace(entries[name], is_active=True)) if name in entries else None,
        )
        for name in sorted({*entries, *counts})
    ]


def _find_state(entry: ApplicationEntry | None, tokens: int) -> str:
    """The catalog does not tell a removal from a suspension, but only a suspension leaves tokens."""
    if entry is None or entry.is_active:
        return "active"
    return "suspended" if tokens else "withdrawn"
