"""What the root key signs for a recovered site, so that it can do again what the lost one did."""

from agent.daemon.core.feature_interface import Core
from agent.daemon.trust.retired_issuers import retired_issuers
from agent.drivers.system import keystore
from agent.drivers.system.clock import wall, wall_s
from agent.foundation.errors import Refused
from agent.foundation.ids import SiteId, short
from agent.logic.identity.certificates import RootKey, key_id
from agent.logic.identity.document_signing import sign_document
from agent.logic.identity.trust_log_entries import Action, AddAdmin, AddIssuer, Genesis, RevokeSite
from agent.logic.identity.trust_log_signing import sign_entry
from agent.logic.site.site_events_and_effects import Submitted, TrustSubmitted
from agent.wire.capability_levels import Capability, supports
from agent.wire.documents.retired_issuer import ID_DIGITS, RETIREMENT, RetiredIssuer


def find_former_issuers(core: Core) -> list[bytes]:
    """Return the ids of the issuer keys that the site's former machines have, and that are not removed."""
    former = core.site.identity.claims.replaces
    return [key for key, issuer in core.site.trust.holders().items() if issuer.site in former]


async def take_over_issuer(core: Core, root: RootKey) -> bool:
    """Make the site an issuer if it was one, or if no other is left; return whether it is one.

    The former key is only retired. Removing it would lock out every site that has not renewed its certificate yet.
    """
    site, issuer = core.site, core.first_keys.issuer
    assert issuer is not None, "made with the keys"
    retired = retired_issuers(site)
    working = {SiteId(holder.site) for key, holder in site.trust.holders().items() if key not in retired}
    lost = [key for key in find_former_issuers(core) if key not in retired]
    if site.me not in working:
        if not lost and not all(core.identities.is_gone(holder) for holder in working):
            return False
        await append_entry(core, root, AddIssuer(issuer.certificate, site.me))
    for key in lost:
        stamp = site.next_stamp(int(wall_s() * 1000))
        document = sign_document(root.private_key, stamp, RetiredIssuer(RETIREMENT, key.hex()[:ID_DIGITS]))
        token, future = core.effect_runner.expect()
        core.driver.feed(Submitted(token, (document,)))
        _require_taken(*await future)
    await _revoke_for_older_sites(core, root)
    return True


async def _revoke_for_older_sites(core: Core, root: RootKey) -> None:
    """A hidden site of 0.4 calls only for the lost hub's key, until its next renewal brings it this revocation."""
    site = core.site
    if all(supports(member.record, Capability.RECOVERY) for member in site.swim.members().values()):
        return
    for former in site.identity.claims.replaces:
        if former not in site.trust.revoked():
            await append_entry(core, root, RevokeSite(former, "its machine was lost", site.identity.claims.name))


async def replace_admin_key(core: Core, root: RootKey) -> list[bytes]:
    """Give the site an admin key if all were made on its former machines; return the ids of those."""
    trust, claims = core.site.trust, core.site.identity.claims
    owner = f"recovered-{short(core.site.me)}"
    owners = {f"recovered-{short(site)}" for site in (core.site.me, *claims.replaces)}
    _, genesis = trust.trunk_entries()[0]
    assert isinstance(genesis, Genesis), "the first entry of every log"
    for admin, public in trust.admins().items():
        is_founders = public.public_bytes_raw() == genesis.admin and genesis.site in claims.replaces
        if not is_founders and trust.admin_names().get(admin) not in owners:
            return []
    path = core.settings.identity_dir / "admin.key"
    public = (keystore.load_admin(path) if path.exists() else keystore.make_admin(path)).public_key()
    if key_id(public) not in trust.admins():
        await append_entry(core, root, AddAdmin(public.public_bytes_raw(), owner))
    return [admin for admin in trust.admins() if admin != key_id(public)]


async def append_entry(core: Core, root: RootKey, action: Action) -> None:
    """Sign the next entry of the trust log, and return when it is stored."""
    token, future = core.effect_runner.expect()
    core.driver.feed(TrustSubmitted(token, (sign_entry(core.site.trust, action, root.private_key, wall()),)))
    _require_taken(*await future)


def _require_taken(refusal: str) -> None:
    if refusal:
        raise Refused("the root key's change was not accepted", why=refusal, mend="run the same command again")
