"""Finds out what the key of a login may do now."""

from dataclasses import replace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey

from agent.daemon.api.logins import Login, LoginRole
from agent.daemon.core.feature_interface import Core
from agent.drivers.system.clock import wall_s
from agent.foundation.errors import Refused
from agent.foundation.ids import short
from agent.logic.identity.admin_names import admin_title
from agent.logic.identity.certificates import key_id
from agent.logic.identity.publishers import holder_of, holders_in
from agent.wire.catalog_documents import Reviewer, Submitter

ADMIN_ROLES = frozenset[LoginRole](("viewer", "reviewer", "submitter", "publisher", "admin"))


def identify(core: Core, key: Ed25519PublicKey) -> Login:
    """Look the key up in the trust log, the catalog and ``[page] viewers``.

    Raises:
        Refused: it has no role, or no longer has one.
    """
    return replace(_find_login(core, key), site_name=core.site.identity.claims.name)


def _find_login(core: Core, key: Ed25519PublicKey) -> Login:
    site, author = core.site, key_id(key)
    if author in site.trust.admins():
        return Login(author, admin_title(author, site.trust.admin_names()), ADMIN_ROLES, ("*",))
    names: dict[LoginRole, str] = {}
    """What each role calls the key; the first is used."""
    models: tuple[str, ...] = ()
    former_keys: tuple[bytes, ...] = ()
    holder = holder_of(author, site.catalog, int(wall_s() * 1000))
    if holder is not None and holder.refusal is None:
        if holder.is_invitation:
            return Login(author, f"the invitation of {holder.name}", frozenset(["invited"]))
        names["publisher"], models = holder.name, holder.models
        namesakes = (other for other in holders_in(site.catalog) if other.name == holder.name)
        former_keys = tuple(other.author for other in namesakes if other.author != author)
        if holder.may_submit_jobs:
            names["submitter"] = holder.name
    names |= _other_names(core, key)
    if not names:
        raise holder.refusal if holder is not None and holder.refusal else _unknown(key)
    role, name = next(iter(names.items()))
    return Login(author, f"{role} {name} ({short(author)})", frozenset([*names, "viewer"]), models, former_keys)


def _other_names(core: Core, key: Ed25519PublicKey) -> dict[LoginRole, str]:
    site, raw = core.site, key.public_bytes_raw()
    names: dict[LoginRole, str] = {}
    for submitter in site.catalog.of_kind(Submitter):
        if submitter.is_active and submitter.key == raw:
            names["submitter"] = submitter.name
    for reviewer in site.catalog.of_kind(Reviewer):
        if reviewer.key == raw and key_id(key) in site.state_sync.review_keys().counting():
            names["reviewer"] = reviewer.owner
    if viewer := core.settings.page.viewers_by_key.get(raw):
        names["viewer"] = viewer
    return names


def _unknown(key: Ed25519PublicKey) -> Refused:
    return Refused(
        f"the key {short(key_id(key))} may not use this cluster",
        why="it is no admin's, publisher's, submitter's or reviewer's, nor among this site's own [page] viewers;"
        " or it was removed",
        mend=f"an admin can add it: atoll publisher add NAME {key.public_bytes_raw().hex()} --models MODELS",
    )
