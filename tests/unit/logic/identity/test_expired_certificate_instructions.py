import shlex
from datetime import timedelta
from pathlib import Path

import pytest
from cluster_of_keys import NOW, Cluster

from agent.cli.parser import build
from agent.logic.catalog.document_lifetime import KEPT_DAYS
from agent.logic.identity.certificates import EXPIRED_GRACE, SITE_LIFE, Identity, read_passport
from agent.logic.identity.expired_certificate_instructions import (
    STATE_KEPT,
    expiry_note,
    is_too_late,
    join_commands,
    token_command,
)

CLUSTER = Cluster()
END = NOW + SITE_LIFE


def identity() -> Identity:
    claims = CLUSTER.claims("edge", life_s=3600, roles=("camera", "gate"))
    packed = CLUSTER.certified(CLUSTER.site("edge"), claims, END - timedelta(hours=1))
    return read_passport(packed, CLUSTER.root.certificate)


def test_a_site_renews_its_certificate_itself_until_the_grace_is_over() -> None:
    late = END + EXPIRED_GRACE + timedelta(hours=1)
    assert not is_too_late(identity(), late - timedelta(hours=2))
    assert is_too_late(identity(), late)
    assert expiry_note(identity(), END - timedelta(minutes=30)) == ""
    assert f"if it is back by {END + EXPIRED_GRACE:%Y-%m-%d}" in expiry_note(identity(), late - timedelta(days=9))
    assert "needs a new token (atoll token create --name edge" in expiry_note(identity(), late)


def test_the_token_is_for_the_same_place() -> None:
    claims = identity().claims
    asked = build().parse_args(shlex.split(token_command(claims))[1:])
    given = (asked.name, asked.region, asked.tier, asked.jurisdiction, tuple(asked.roles), asked.life)
    assert given == (claims.name, claims.region, claims.tier, claims.jurisdiction, claims.roles, claims.life_s)


@pytest.mark.parametrize(
    ("config", "expected"),
    [
        (None, "systemctl stop atoll; atoll recover TOKEN; systemctl start atoll"),
        (Path("/a b"), "atoll stop {0}; atoll recover TOKEN {0}; atoll run {0}".format("--config '/a b'")),
    ],
)
def test_the_commands_mean_this_very_site(config: Path | None, expected: str) -> None:
    assert join_commands(config) == expected


def test_a_site_keeps_its_catalog_only_while_others_remember_what_was_removed_from_it():
    assert STATE_KEPT.days < KEPT_DAYS
