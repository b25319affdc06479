"""What the operations that commands, ``agent.client`` and the web UI share need from whoever calls them.

An operation, such as ``push_model``, takes typed options and a ``Caller``, and returns a typed result. It prints
nothing itself, leaves the state of the process alone, and may run in any thread, also beside an event loop.
"""

import argparse
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.catalog_document_submission import load_signer
from agent.cli.shared.client import AdminClient
from agent.cli.shared.config_lookup import admin_client
from agent.cli.shared.confirmation import Confirmation, confirmation_of
from agent.cli.shared.reporting import CommandReporter, Reporter


@dataclass(slots=True)
class Caller:
    """The caller of one operation.

    Site and key are looked up at their first use. So a mistake in a file is reported on any machine, and an operation
    that changes nothing needs no key.
    """

    find_client: Callable[[], AdminClient]
    find_signer: Callable[[], Ed25519PrivateKey]
    reporter: Reporter
    confirmation: Confirmation = field(default_factory=Confirmation)
    _client: AdminClient | None = field(default=None, init=False)
    _signer: Ed25519PrivateKey | None = field(default=None, init=False, repr=False)

    @property
    def client(self) -> AdminClient:
        """The site."""
        if self._client is None:
            self._client = self.find_client()
        return self._client

    @property
    def signer(self) -> Ed25519PrivateKey:
        """The key that signs changes."""
        if self._signer is None:
            self._signer = self.find_signer()
        return self._signer


def command_caller(args: argparse.Namespace) -> Caller:
    """Return the caller that a command line describes."""
    reporter = CommandReporter(is_json=args.json)
    return Caller(partial(admin_client, args), partial(load_signer, args), reporter, confirmation_of(args))
