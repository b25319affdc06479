"""``agent.cli.trust.admins_and_jurisdictions``: admin keys and the vocabulary, changed with the root key."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from agent.cli.trust.takeover_review import Version, write_review
from agent.logic.identity.certificates import key_id
from agent.wire.catalog_documents import Deployment, Document, Rollout, Stamp
from tests.unit.cli.fake_trust import FakeTrust

if TYPE_CHECKING:
    from conftest import Outcome

Run = Callable[..., "Outcome"]


def test_a_review_says_that_a_deployment_without_sites_goes_to_any(tmp_path: Path) -> None:
    author = bytes(32)
    document = Document(Stamp(0, 0), author, b"", bytes(64))
    bodies = (Deployment("m", "1", ()), Deployment("m", "1", ("paris",), tiers=("edge",)), Deployment("m", "1", ()))
    write_review(tmp_path / "review", [[Version(document, body) for body in bodies]], {author})
    newest, _, first = (tmp_path / "review").read_text().splitlines()[-3:]
    assert newest.endswith("sites: [paris] -> any; tiers: [edge] -> any")
    assert first.endswith("sites: any")


def test_a_review_shows_only_the_given_terms_of_a_rollout(tmp_path: Path) -> None:
    author = bytes(32)
    body = Deployment("m", "2", (), rollout=Rollout("1", is_paused=True))
    write_review(tmp_path / "review", [[Version(Document(Stamp(0, 0), author, b"", bytes(64)), body)]], {author})
    assert "rollout: (previous 1, is_paused True)" in (tmp_path / "review").read_text()


def test_a_second_admin_signs_with_a_key_that_never_left_its_place(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...], tmp_path: Path
) -> None:
    file = tmp_path / "second.key"
    told = json.loads(trust_atoll("--json", "admin", "key", "--out", file).out)
    assert file.stat().st_mode & 0o777 == 0o600
    early = trust_atoll("site", "revoke", "paris", "--admin-key", file)
    assert early.code == 1
    done = trust_atoll("admin", "add", told["public"], *root_pass)
    assert done.code == 0, done.err
    assert {key.hex() for key in fake_trust.log.admins()} >= {told["admin"]}
    assert trust_atoll("site", "revoke", "paris", "--admin-key", file).code == 0
    assert fake_trust.log.revoked() == {fake_trust.paris}
    assert told["admin"][:8] in trust_atoll("trust").out
    height = fake_trust.log.height
    assert "already" in trust_atoll("admin", "add", told["public"], *root_pass).out
    assert fake_trust.log.height == height


def test_a_key_file_is_never_overwritten(trust_atoll: Run, tmp_path: Path) -> None:
    file = tmp_path / "mine.key"
    file.write_text("precious")
    done = trust_atoll("admin", "key", "--out", file)
    assert done.code == 1
    assert "is there already" in done.err
    assert file.read_text() == "precious"
    assert trust_atoll("admin", "key", "--out", tmp_path / "none" / "a.key").code == 1


def test_the_last_admin_goes_only_if_that_is_meant(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...], tmp_path: Path
) -> None:
    assert fake_trust.keys.admin is not None
    first = key_id(fake_trust.keys.admin.public_key()).hex()
    warned = trust_atoll("admin", "remove", first[:8], *root_pass)
    assert warned.code == 1
    assert "last admin" in warned.err
    told = json.loads(trust_atoll("--json", "admin", "key", "--out", tmp_path / "b.key").out)
    assert trust_atoll("admin", "add", told["public"], *root_pass).code == 0
    assert trust_atoll("admin", "remove", first[:12], *root_pass).code == 0
    assert {key.hex() for key in fake_trust.log.admins()} == {told["admin"]}
    refused = trust_atoll("site", "revoke", "paris")
    assert refused.code == 1, "the removed one signs nothing more"
    assert trust_atoll("admin", "remove", told["admin"], "--yes", *root_pass).code == 0
    assert not fake_trust.log.admins()


@pytest.mark.parametrize("key", ["", "zz" * 32, "ab" * 31, "ab" * 33])
def test_what_is_no_public_key_is_refused_by_name(trust_atoll: Run, root_pass: tuple[object, ...], key: str) -> None:
    done = trust_atoll("admin", "add", key, *root_pass)
    assert done.code == 1
    assert "atoll admin key" in done.err
    assert "no admin abcdef12" in trust_atoll("admin", "remove", "abcdef12", *root_pass).err


def test_the_vocabulary_is_replaced_and_opened(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]
) -> None:
    assert trust_atoll("trust", "jurisdictions", "DE,FR", *root_pass).code == 0
    assert list(fake_trust.log.jurisdictions) == ["DE", "FR"]
    assert "FR" in trust_atoll("trust").out
    assert trust_atoll("trust", "jurisdictions", "any", *root_pass).code == 0
    assert list(fake_trust.log.jurisdictions) == []
    assert trust_atoll("trust", "jurisdictions", "not a label", *root_pass).code == 2


def test_groups_are_set_by_their_members_or_by_a_known_name(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]
) -> None:
    assert trust_atoll("trust", "group", "NORDIC", "DK,SE,FI", *root_pass).code == 0
    assert trust_atoll("trust", "group", "EEA", *root_pass).code == 0
    assert [group.name for group in fake_trust.log.groups] == ["EEA", "NORDIC"]
    assert fake_trust.log.groups[1].members == ("DK", "FI", "SE")
    assert len(fake_trust.log.groups[0].members) == 30
    shown = trust_atoll("trust")
    assert "group     NORDIC = DK, FI, SE" in shown.out
    assert trust_atoll("trust", "group", "NORDIC", "none", *root_pass).code == 0
    assert [group.name for group in fake_trust.log.groups] == ["EEA"]
    unknown = trust_atoll("trust", "group", "ASIA", *root_pass)
    assert unknown.code == 1
    assert "the members of ASIA are not known here" in unknown.err
    assert trust_atoll("trust", "group", "EU", "EU,DE", *root_pass).code == 1
    assert trust_atoll("trust", "group", "EU", "not a label", *root_pass).code == 2


def test_the_root_may_sign_it_where_no_agent_is(
    trust_atoll: Run, bare: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...], tmp_path: Path, founded: Path
) -> None:
    log, signed = tmp_path / "log", tmp_path / "signed"
    assert trust_atoll("trust", "export", "--out", log).code == 0
    operator = founded.parent / "state/identity/operator/root.key"
    far = ("--socket", tmp_path / "nobody.sock")
    done = bare(*far, "trust", "jurisdictions", "DE", "--log", log, "--out", signed, "--root-key", operator, *root_pass)
    assert done.code == 0, done.err
    assert list(fake_trust.log.jurisdictions) == []
    assert trust_atoll("trust", "import", signed).code == 0
    assert list(fake_trust.log.jurisdictions) == ["DE"]
