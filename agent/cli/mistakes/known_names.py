"""The models and sites that a wrong command line may have meant, as far as the site tells them."""

import argparse
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from agent.cli.models.model_source import default_name, find_hub_reference
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.help_text import find_similar
from agent.cli.shared.model_queries import list_all_versions
from agent.cli.shared.site_queries import list_members
from agent.foundation.errors import AtollError
from agent.wire.answers.models import ListedVersion


class KnownNames:
    """Asks the site at most once for each list. A site that does not answer knows nothing."""

    def __init__(self, args: argparse.Namespace) -> None:
        """``args``: the options that choose the site."""
        self._args = args

    @cached_property
    def _versions(self) -> dict[str, list[ListedVersion]]:
        found: dict[str, list[ListedVersion]] = {}
        with suppress(AtollError, OSError):
            for version in list_all_versions(admin_client(self._args)):
                found.setdefault(version.name, []).append(version)
        return found

    @cached_property
    def _sites(self) -> set[str]:
        with suppress(AtollError, OSError):
            return {member.name for member in list_members(admin_client(self._args))}
        return set()

    def find_model(self, typed: str, *, may_guess: bool = False) -> tuple[str, ListedVersion] | None:
        """Return the model as commands take it, and its named or default version; None unless exactly one fits.

        It may be in another letter case, end in ``:latest``, or be the source from which it has its name.
        ``may_guess`` also allows a typing error.
        """
        name, _, number = typed.partition(":")
        after_source = default_name(Path(typed), is_upstream=not find_hub_reference(Path(typed)))
        for wanted, wanted_number in ((name, number), (after_source, "")):
            if (found := _find_one(wanted, {*self._versions}, may_guess=may_guess)) is None:
                continue
            versions = self._versions[found]
            if named := next((version for version in versions if version.version == wanted_number), None):
                return f"{found}:{wanted_number}", named
            if wanted_number in ("", "latest"):
                return found, max(versions, key=lambda row: (row.deployed, not row.is_retired, row.published_ms))
        return None

    def is_undeployed(self, name: str) -> bool:
        """Whether the model has versions that could be served, and none is."""
        versions = [version for version in self._versions.get(name, ()) if not version.is_retired]
        return bool(versions) and not any(version.deployed for version in versions)

    def find_site(self, typed: str, *, may_guess: bool = False) -> str | None:
        """Return the name of the one site that fits."""
        return _find_one(typed, self._sites, may_guess=may_guess)


def _find_one(typed: str, names: set[str], *, may_guess: bool) -> str | None:
    if typed in names:
        return typed
    alike = [name for name in names if name.lower() == typed.lower()]
    if may_guess and not alike:
        alike = [name for name in names if find_similar(typed.lower(), [name.lower()])]
    return alike[0] if len(alike) == 1 else None
