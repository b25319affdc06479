"""Serves one model at the local site; the command and the client differ only in how they push."""

import argparse
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from agent.cli.serve import deployments
from agent.cli.serve.access import open_access, page_link
from agent.cli.serve.example_probe import find_example
from agent.cli.serve.fingerprint import fingerprint
from agent.cli.serve.local_site import LocalSite
from agent.cli.serve.site_settings import add_upstream
from agent.cli.shared.site_questions import SiteAsker
from agent.drivers.system.file_locks import FileLock
from agent.foundation.errors import UsageError
from agent.wire.questions import NOTHING, RELOAD

Push = Callable[[Path, dict[str, Any]], object]
"""Pushes the model with these options of ``atoll model push`` to the site with these settings, and waits for it."""

PUSH_OPTIONS = {"everywhere": True, "reset_options": True, "confirm_tensors": True, "patience": deployments.PATIENCE_S}
"""Sites that join later get the model too. The guards for running applications are off: each start stands alone."""


class ServedModel:
    """A model that the local site answers until ``stop`` or the end of this process."""

    def __init__(
        self,
        site: LocalSite,
        file: Path | None,
        options: Mapping[str, Any],
        push: Push,
        *,
        refresh: bool,
        replaces_own: bool,
        timeout_s: float | None,
    ) -> None:
        """Return when the model answers; ``start_serving`` explains the arguments."""
        self.site = site
        self._site_arguments = argparse.Namespace(config=site.folder.config, socket=None, url=None, admin_key=None)
        self.is_stopped = False
        self.name = site.model
        self.config = site.folder.config
        site.tidy_up = partial(deployments.withdraw_unused, site)
        source = fingerprint(file, options) if file else ""
        is_known = not refresh and deployments.was_pushed(site, self.name, source)
        site.wait_for_status()
        with FileLock(site.folder.change_lock):
            if replaces_own or not site.is_model_in_use:
                deployments.remember_interrupted(site, self.name)
            is_same = is_known and deployments.is_deployed(site, self.name, source)
            if site.is_model_in_use and not (is_same or replaces_own):
                raise UsageError(
                    f"another command or notebook serves a model called {self.name}",
                    why="this one would replace it, and its callers would not notice",
                    mend="stop that one, or give this one another name with --name, or name= in Python",
                )
            if not site.is_model_in_use and deployments.is_pushed_by_hand(site, self.name):
                raise UsageError(
                    f"the local site has a pushed model called {self.name}",
                    why="this one would replace it, and take it away at its end",
                    mend="give this one another name with --name, or name= in Python, or `atoll model remove` that one",
                )
            # The site is still starting, so neither these nor this name's former content get to answer.
            outdated = [] if is_known or site.is_model_in_use else [self.name]
            deployments.withdraw_unused(site, *outdated)
            push_options = {**self._name_upstream(options), **PUSH_OPTIONS, "timeout": timeout_s}
        self.is_reused = is_known and deployments.deploy_again(site, self.name, source, timeout_s)
        site.wait_until_ready()
        # Other sites may be off or slow, or wait for an approval. None of that must keep this one from serving.
        waits_only_here = not self.is_reused and site.folder.is_in_cluster()
        if not self.is_reused:
            push_options |= {"no_wait": True} if waits_only_here else {}
            push(self.config, {**push_options, "receipt": deployments.receipt_file(site, self.name)})
            if file and fingerprint(file, options) != source:  # nobody knows which content the push has read
                source = ""
        with FileLock(site.folder.change_lock):
            self.version = deployments.remember_deployed(site, self.name, source)
        if waits_only_here:
            deployments.require_ready(site, self.name, self.version, timeout_s)
        self.access = open_access(site)
        self.url = self.access.url
        self.example = find_example(self.access, self.name, self.version, site.folder.examples)

    def page_link(self) -> str:
        """Return a new link to the web UI, which works once."""
        return page_link(self.site)

    def wait(self) -> None:
        """Block while the site runs; raises ``AtollError`` if it fails."""
        self.site.wait_for_end()

    def stop(self) -> None:
        """Stop the site unless somebody else uses it, and the model unless it is a cluster's. It may be repeated."""
        self.is_stopped = True
        self.site.leave()

    def _name_upstream(self, options: Mapping[str, Any]) -> Mapping[str, Any]:
        """Replace a server's URL by its name in the settings."""
        if "://" not in (url := options.get("upstream") or ""):
            return options
        name = add_upstream(self.site.folder, url)
        SiteAsker(self._site_arguments, None).ask(RELOAD, NOTHING)
        return {**options, "upstream": name}
