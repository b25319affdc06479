"""What a recovery tells the operator: what is back, what is lost, and what remains to do."""

import tomllib
from collections.abc import Sequence
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from agent.cli.shared.output import abridged, clean, print_json, utc

NAMES_SHOWN_MAX: Final = 20


@dataclass(slots=True)
class Report:
    """Its fields are the keys of ``--json``."""

    name: str = ""
    site: str = ""
    replaces: list[str] = field(default_factory=list)
    """Ids of the former keys, which the fleet now refuses."""
    backups: list[dict[str, Any]] = field(default_factory=list)
    """``made_at`` and ``from`` of each backup that was used."""
    unanswered: list[str] = field(default_factory=list)
    kept: list[str] = field(default_factory=list)
    restored: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    check: list[str] = field(default_factory=list)

    def show(self, *, as_json: bool) -> None:
        """Print it."""
        if as_json:
            print_json(asdict(self))
            return
        print(f"{self.name} ({self.site[:8]}) is recovered")
        former = ", ".join(site[:8] for site in self.replaces)
        sections = {
            "revoked": [f"the site's former keys ({former})"] if former else [],
            "backup": [f"of {utc(backup['made_at'])}, from {backup['from']}" for backup in self.backups],
            "kept": self.kept,
            "restored": self.restored,
            "lost": self.lost or ["nothing"],
            "check": self.check,
        }
        for title, lines in sections.items():
            for line in dict.fromkeys(lines):  # several backups may say the same
                print(f"{title:<10} {clean(line)}")


def listed(names: Sequence[str]) -> str:
    """Join names for a line of the report."""
    return abridged(names, NAMES_SHOWN_MAX)


def list_changed_settings(former: str, present: str) -> list[str]:
    """Return the settings of one file that the other lacks or sets differently."""
    sections = tomllib.loads(present)
    return [
        f"{section}.{key}"
        for section, values in tomllib.loads(former).items()
        for key, value in values.items()
        if section != "site" and sections.get(section, {}).get(key) != value
    ]
