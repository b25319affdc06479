"""What private and robust training cost and what they protect.

Run: make bench-privacy      (or: python benchmarks/bench_privacy.py [--only robust] [--quick])
"""

from importlib import import_module
from pathlib import Path

import harness
from report import publish, show

PARTS = {file.stem.removeprefix("privacy_"): file.stem for file in sorted(Path(__file__).parent.glob("privacy_*.py"))}


def main() -> int:
    """Measure and publish."""
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--only", nargs="+", choices=PARTS)
    parser.add_argument("--quick", action="store_true", help="small sizes; nothing is published")
    asked = parser.parse_args()
    for name in asked.only or PARTS:
        part = import_module(PARTS[name])
        rows = part.rows(quick=asked.quick)
        if asked.quick:
            show(rows)
        else:
            publish("privacy", {part.TITLE: rows})
    return 0


if __name__ == "__main__":
    raise SystemExit(main())
