"""``atoll login``: accepts an invitation, and keeps it as a context."""

import argparse
import os
import ssl
import sys
import time
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from agent.cli.login.hidden_prompt import ask_hidden
from agent.cli.shared import contexts
from agent.cli.shared.catalog_document_submission import submit_bodies
from agent.cli.shared.context_choice import has_packaged_site
from agent.cli.shared.login_client import LoginClient
from agent.cli.shared.login_connection import LoginReply
from agent.cli.shared.output import clean, print_json
from agent.cli.shared.text_files import read_text
from agent.drivers.system import keystore
from agent.foundation.errors import AtollError, OutcomeUnknown, Refused, UsageError
from agent.logic.identity.certificates import cluster_id, key_id
from agent.logic.identity.invitations import CHARS_MAX, Invitation, decode_invitation
from agent.logic.identity.publishers import claim

SPREAD_S, RETRY_S = 5.0, 0.5
"""How long a login waits for a key that an admin has just added at another site."""


def login(args: argparse.Namespace) -> int:
    """Make the invitation's cluster the one that commands use. Running it again after a failure is safe."""
    invitation = decode_invitation(args.invitation if args.invitation not in (None, "-") else _ask_for_invitation())
    name = args.name or invitation.name
    former = _former_context(name, invitation)
    path = _key_path(args.admin_key, invitation, former)
    key = keystore.load_admin(path) if path.exists() or args.admin_key else keystore.make_admin(path)
    client = LoginClient(invitation, key)
    try:
        welcome = _accept(invitation, client, key) if invitation.secret else client.welcome()
    except Refused:
        if former is None and not (invitation.secret or args.admin_key):
            _keep(name, invitation, path)  # it works as soon as an admin has added the key
        raise
    _keep(name, invitation, path)
    if args.json:
        print_json({"context": name, "site": client.site.name, "key": str(path), **describe_key(key, welcome)})
        return 0
    print(f"logged in at {client.site.name} as {clean(welcome.name)}; the context is called {name}")
    print(f"your key is {path}")
    if has_packaged_site():
        print(f"this machine is a site too, so commands need --context {name}")
    elif overriding := [variable for variable in ("ATOLL_LOGIN", "ATOLL_CONTEXT") if variable in os.environ]:
        print(f"{overriding[0]} is set, so commands need --context {name}")
    return 0


def describe_key(key: Ed25519PrivateKey, welcome: LoginReply | None) -> dict[str, object]:
    """Return the keys of ``--json`` that say who the user is."""
    public = key.public_key()
    return {
        "public": public.public_bytes_raw().hex(),
        "id": key_id(public).hex(),
        "name": welcome.name if welcome else None,
        "roles": welcome.roles if welcome else [],
        "models": welcome.models if welcome else [],
    }


def _ask_for_invitation() -> str:
    """It is not echoed or kept in the shell's history, because it may hold a secret."""
    if not sys.stdin.isatty():
        return read_text(Path("-"), 4 * CHARS_MAX)
    return ask_hidden("Paste the invitation (it is not shown): ")


def _former_context(name: str, invitation: Invitation) -> contexts.Context | None:
    if name not in contexts.list_names():
        return None
    former = contexts.load_context(name)
    if former.cluster != cluster_id(invitation.root):
        mend = f"give this one another name with --name, or run: atoll logout {name}"
        raise UsageError(f"the context {name} is for another cluster", mend=mend)
    return former


def _key_path(given: Path | None, invitation: Invitation, former: contexts.Context | None) -> Path:
    """Each invitation with a secret gets a key of its own, so that no key is ever overwritten."""
    if given is not None:
        return given.absolute()
    if former is not None and not invitation.secret:
        assert isinstance(former.key_source, Path), "it is stored"
        return former.key_source
    folder = contexts.keys_folder(cluster_id(invitation.root))
    contexts.write_private(folder / "root.pem", ssl.DER_cert_to_PEM_cert(invitation.root).encode())
    if not invitation.secret:
        _require_first_login(invitation)
        return folder / "own.key"
    invited = Ed25519PrivateKey.from_private_bytes(invitation.secret).public_key()
    return folder / f"{invitation.name}-{key_id(invited).hex()[:8]}.key"


def _require_first_login(invitation: Invitation) -> None:
    """Refuse to guess which of the user's keys a new list of sites is for."""
    cluster = cluster_id(invitation.root)
    names = [name for name in contexts.list_names() if contexts.load_context(name).cluster == cluster]
    if names:
        mend = f"to give it these sites, add --name {names[0]}; for a further login, give --admin-key FILE"
        raise UsageError(f"this machine has a login for that cluster: {', '.join(names)}", mend=mend)


def _accept(invitation: Invitation, client: LoginClient, key: Ed25519PrivateKey) -> LoginReply:
    """Register the user's key with the invitation's, unless an earlier attempt has done so."""
    secret = Ed25519PrivateKey.from_private_bytes(invitation.secret)
    invited = LoginClient(invitation, secret)
    give_up_at = time.monotonic() + SPREAD_S
    while True:
        try:
            invited.welcome()
            break
        except Refused as refusal:
            try:
                return _require_publisher(client.welcome(), refusal)
            except Refused:
                if time.monotonic() > give_up_at:
                    raise refusal from None
        time.sleep(RETRY_S)
    claimed = claim(secret.public_key().public_bytes_raw(), key.public_key().public_bytes_raw())
    lost = None
    try:
        submit_bodies(invited, secret, [claimed])
    except OutcomeUnknown as error:  # the site ends the connections of a used invitation, perhaps before its answer
        lost = error
    client.site = invited.site  # the others may not know the key yet
    try:
        return client.welcome()
    except Refused:
        if lost is None:
            raise
        raise OutcomeUnknown(lost.what, mend="run `atoll login` again with the same invitation") from lost


def _require_publisher(welcome: LoginReply, refusal: AtollError) -> LoginReply:
    if "publisher" not in welcome.roles:
        raise refusal
    return welcome


def _keep(name: str, invitation: Invitation, key: Path) -> None:
    contexts.save_context(name, invitation, key)
    contexts.set_current(name)
