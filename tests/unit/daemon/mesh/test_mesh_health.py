"""The evidence about the other members."""

from types import SimpleNamespace

from agent.daemon.core.findings import Finding
from agent.daemon.mesh.health import members_check
from agent.foundation.ids import SiteId


def test_a_site_that_nobody_hears_says_why_others_refuse_it() -> None:
    site = SimpleNamespace(
        me=SiteId(b"\1" * 32),
        is_isolated=True,
        identities=SimpleNamespace(known=lambda _: None),
        swim=SimpleNamespace(members=lambda: {SiteId(b"\2" * 32): None}),
    )
    certificate = [
        Finding("renewal", "ok", "good"),
        Finding("refusals", "problem", "1 of 1 members refuse this site: revoked"),
    ]
    assert members_check(site, lambda: certificate).evidence == (
        "none of 1 other sites is heard: 02020202; 1 of 1 members refuse this site: revoked"
    )
