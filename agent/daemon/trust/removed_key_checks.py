"""The findings about documents whose keys were removed."""

from collections.abc import Iterable

from agent.daemon.core.findings import Finding
from agent.drivers.system.clock import wall_s
from agent.foundation.ids import short
from agent.logic.catalog.document_lifetime import is_forgotten, is_withdrawn
from agent.logic.site.site import Site
from agent.wire.catalog_documents import Body, Key
from agent.wire.documents.kinds import key_of, kind_of

NAMED_MAX = 20
_ADOPT = "run `atoll admin adopt` here: it lists them, and keeps or withdraws them for all sites"


def checks(site: Site) -> list[Finding]:
    """Return a problem for each kind of loss."""
    removed = site.removed_keys
    now_ms = int(wall_s() * 1000)
    orphans = [body for document, body in removed.orphans if not is_forgotten(document, body, now_ms)]
    waiting = removed.counting()
    doomed = [entry.body for entry in removed.without_signer() if entry.document.author not in waiting]
    orphaned = set(map(key_of, orphans))
    found = (
        (
            "documents-of-removed-keys",
            "signed by a removed key, so they end at this site's next start, and new sites lack them",
            map(key_of, doomed),
            _ADOPT,
        ),
        (
            "lost-documents",
            "signed by a removed key, and no longer in force",
            (key_of(body) for body in orphans if not _restricts(body)),
            _ADOPT,
        ),
        (
            "restrictions-of-removed-keys",
            "signed by a removed key; what they forbid holds here, but may not at other sites",
            (key_of(body) for body in orphans if _restricts(body)),
            _ADOPT,
        ),
        (
            "undone-changes",
            "a change was lost with a removed admin, and the version before it is in force again",
            (key for key in site.state_sync.come_back() if key not in orphaned),
            "make the change again, such as `atoll app token revoke NAME --fleet`",
        ),
    )
    return [
        Finding(code, "problem", f"{named}: {text}", mend)
        for code, text, keys, mend in found
        if (named := _named(keys))
    ]


def advice(site: Site) -> list[Finding]:
    """Return advice for each revocation of a site that became void when its admin was removed."""
    return [
        Finding(
            "void-revocation",
            "advice",
            f"a removed admin had revoked {revocation.name or short(revocation.site)}, which the removal did not know; "
            "that site is admitted",
            f"if it is to stay out: atoll site revoke {revocation.site.hex()}",
        )
        for revocation in site.trust.lapsed_revocations()[:NAMED_MAX]
    ]


def _restricts(body: Body) -> bool:
    effect = kind_of(body).effect
    return is_withdrawn(body) if effect == "grants" else effect == "restricts" and not is_withdrawn(body)


def _named(keys: Iterable[Key]) -> str:
    names = sorted(f"{key.kind} {key.name}".replace("scope ", "token ", 1) for key in keys)
    more = len(names) - NAMED_MAX
    return ", ".join(names[:NAMED_MAX]) + (f" and {more} more" if more > 0 else "")
