"""Counts a person's rows in the operator's own table, for ``atoll dataset forget``.

Standard input is a JSON object with ``path``, ``query``, ``column`` and ``key``; every user could read a key among the
arguments. The output has ``rows`` and ``is_complete``. The process fails if the table cannot be read.
"""

import json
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
    return {"rows": persons.count(compared_key(key.strip())), "is_complete": all(persons) and not has_skipped}


def main() -> None:
    """Print the outcome."""
    order = json.load(sys.stdin)
    confine(read=paths_read(Path(order["path"])))
    json.dump(search(**order), sys.stdout)


if __name__ == "__main__":
    main()
