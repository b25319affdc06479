"""Reads and writes the manual's table of what each engine supports."""

import os
from itertools import takewhile

from contract_features import FEATURES
from daemon_cluster import ROOT
from engine_sites import BUILT_IN

PAGE = ROOT / "docs/reference/engine-features.md"
WRITES_TABLE = "ATOLL_WRITE_TABLE" in os.environ
HEADINGS = {
    BUILT_IN: "built-in",
    "llama-server": "llama-server",
    "transformers": "`transformers serve`",
    "vllm": "vLLM",
    "sglang": "SGLang",
}
WORKS, REFUSED, NOT_PUSHED = "yes", "400", "no push"
_HEAD = f"| feature | {' | '.join(HEADINGS.values())} |\n|{'---|' * (1 + len(HEADINGS))}\n"


def _read_page() -> tuple[str, dict[str, dict[str, str]], str]:
    """Return the text before the table, its columns by engine and feature, and the text after it."""
    before, _, rest = PAGE.read_text().partition(_HEAD)
    lines = rest.splitlines(keepends=True)
    rows = [line.strip("| \n").split(" | ") for line in takewhile(lambda line: line.startswith("|"), lines)]
    columns = {engine: {row[0]: row[place] for row in rows} for place, engine in enumerate(HEADINGS, 1)}
    return before, columns, "".join(lines[len(rows) :])


def read_column(engine: str) -> dict[str, str]:
    return _read_page()[1][engine]


def write_column(engine: str, outcomes: dict[str, str]) -> None:
    before, columns, after = _read_page()
    columns[engine] |= outcomes
    rows = [[feature.title, *(column.get(feature.title, "?") for column in columns.values())] for feature in FEATURES]
    PAGE.write_text(before + _HEAD + "".join(f"| {' | '.join(row)} |\n" for row in rows) + after)
