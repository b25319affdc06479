"""Counts a person's rows in the operator's own table, for ``atoll dataset forget``.

Standard input is a JSON object with ``path``, ``query``, ``column`` and ``key``; every user could read a key among the
arguments. The output has ``rows`` and ``is_complete``, and ``similar`` if only other spellings of the key occur. The
process fails if the table cannot be read.
"""

import json
import re
import sys
from pathlib import Path

from agent.learning.persons import compared_key
from agent.training.data_format_detection import paths_read
from agent.workers.data.local_data import GroupColumnUnsuitable, read_persons
from agent.workers.sandbox.sandbox import confine


def search(path: str, query: str, column: str, key: str) -> dict[str, object]:
    """Return the number of the person's rows, or None without the column, and whether every line names a person."""
    try:
        persons, has_skipped = read_persons(Path(path), query, column)
    except GroupColumnUnsuitable:
        return {"rows": None, "is_complete": False}
    key = compared_key(key.strip())
    rows = persons.count(key)
    parts = _parts(key)
    # Finding nothing counts as proof of an erasure, so MRN8 must not pass while the table has MRN-008.
    if not rows and parts and (similar := sum(_parts(person) == parts for person in persons if person)):
        return {"rows": 0, "is_complete": False, "similar": similar}
    return {"rows": rows, "is_complete": all(persons) and not has_skipped}


def _parts(key: str) -> list[str]:
    """Return the words and numbers of a key, without punctuation and leading zeros."""
    return [part.lstrip("0") for part in re.findall(r"\d+|[^\W\d_]+", key)]


def main() -> None:
    """Print the outcome."""
    order = json.load(sys.stdin)
    confine(read=paths_read(Path(order["path"])))
    json.dump(search(**order), sys.stdout)


if __name__ == "__main__":
    main()
