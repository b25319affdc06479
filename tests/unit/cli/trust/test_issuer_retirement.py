"""Which sites keep an issuer from being removed."""

from argparse import Namespace
from types import SimpleNamespace

from agent.cli.trust.issuer_retirement import HandOver, _move_sites, has_sites_left
from agent.wire.answers.trust import IssuerRow


def test_a_site_that_starts_during_the_retirement_is_not_overlooked():
    shop = {"id": "01", "name": "shop", "issuer": "aa"}
    listings = iter([shop | {"is_away": True}])
    client = SimpleNamespace(get=lambda _: {"sites": [next(listings, shop)]})
    plan = HandOver(issuers=["hub"], warnings=[])
    _move_sites(Namespace(timeout=1, json=True), client, IssuerRow(id="aa", site="02"), plan)
    assert has_sites_left(plan)
