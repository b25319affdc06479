"""The logins that a user keeps on her machine, each under a name.

======================  ===========================================================================
``current``             the name of the context that commands use
``contexts/NAME.json``  ``invitation``, without its secret, and ``key``, the path of the key's file
``keys/CLUSTER/``       the keys that ``atoll login`` has made, and the cluster's ``root.pem``
``last-sites/CLUSTER``  see ``last_login_site``
======================  ===========================================================================
"""

import json
import os
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.shared.context_choice import CURRENT, FROM_ENVIRONMENT, exported_login, logins_folder
from agent.cli.shared.text_files import unreadable, unwritable
from agent.drivers.system import keystore
from agent.drivers.system.state_files import replace_file
from agent.foundation.errors import ConfigError, NotFound, UsageError
from agent.foundation.valid_name_patterns import NAME
from agent.logic.identity.certificates import cluster_id
from agent.logic.identity.invitations import Invitation, decode_invitation, decode_login, encode_invitation


@dataclass(frozen=True)
class Context:
    """A cluster, and the key with which this machine uses it."""

    name: str
    invitation: Invitation
    key_source: Path | Ed25519PrivateKey
    """A file, or the key from the environment."""

    @cached_property
    def key(self) -> Ed25519PrivateKey:
        """Raises ``ConfigError`` if its file cannot be used."""
        return keystore.load_admin(self.key_source) if isinstance(self.key_source, Path) else self.key_source

    @property
    def cluster(self) -> bytes:
        """The cluster's id."""
        return cluster_id(self.invitation.root)


def load_context(name: str) -> Context:
    """Read a context; ``FROM_ENVIRONMENT`` is that of ``ATOLL_LOGIN``.

    Raises:
        NotFound: there is none of this name.
        AtollError: it is damaged.
    """
    if name == FROM_ENVIRONMENT:
        login = decode_login(exported_login())
        return Context(name, login.invitation, Ed25519PrivateKey.from_private_bytes(login.key))
    path = _path(name)
    try:
        stored = json.loads(path.read_bytes())
        return Context(name, decode_invitation(stored["invitation"]), Path(stored["key"]))
    except FileNotFoundError:
        known = ", ".join(list_names()) or "none"
        mend = "choose one with `atoll context use NAME`, or add one with `atoll login`"
        raise NotFound(f"there is no context {name}", why=f"this user has: {known}", mend=mend) from None
    except OSError as error:
        raise unreadable(path, error) from None
    except (KeyError, TypeError, ValueError, UsageError):
        mend = "delete it, and run `atoll login` again; the keys are in other files"
        raise ConfigError(f"{path} is damaged", mend=mend) from None


def list_names() -> list[str]:
    """Return the names of all contexts."""
    return sorted(path.stem for path in (logins_folder() / "contexts").glob("[!.]*.json"))


def save_context(name: str, invitation: Invitation, key: Path) -> None:
    """Create or replace a context."""
    stored = {"invitation": encode_invitation(invitation.without_secret()), "key": str(key)}
    write_private(_path(name), json.dumps(stored, indent=2).encode())


def delete_context(name: str) -> None:
    """Forget a context. Its key's file stays."""
    _path(name).unlink(missing_ok=True)


def set_current(name: str) -> None:
    """Have commands use this context; empty: none."""
    write_private(logins_folder() / CURRENT, name.encode())


def keys_folder(cluster: bytes) -> Path:
    """Return where ``atoll login`` keeps its keys for a cluster."""
    return logins_folder() / "keys" / cluster.hex()[:16]


def write_private(path: Path, content: bytes) -> None:
    """Replace a file below ``logins_folder``."""
    try:
        logins_folder().mkdir(mode=0o700, parents=True, exist_ok=True)
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        # The steps of a pipeline may run side by side in one home.
        replace_file(path, content, draft=path.with_name(f".{path.name}.{os.getpid()}.new"))
    except OSError as error:
        raise unwritable(path, error, "set ATOLL_CONTEXTS to a directory that you may write") from None


def _path(name: str) -> Path:
    if not NAME.fullmatch(name):
        raise UsageError(f"{name!r:.80} is not the name of a context", mend="`atoll context list` shows them")
    return logins_folder() / "contexts" / f"{name}.json"
