"""``agent.cli.trust.log_changes``: revoke, add and remove issuers, mend; on line and with files."""

import json
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING

from agent.drivers.system.clock import wall
from agent.foundation.ids import SiteId
from agent.logic.identity.certificates import key_id
from agent.logic.identity.trust_log_signing import sign_revocation
from tests.unit.cli.fake_trust import FakeTrust

if TYPE_CHECKING:
    from conftest import Outcome

Run = Callable[..., "Outcome"]


def revoked(fake_trust: FakeTrust, site: SiteId) -> bytes:
    assert fake_trust.keys.admin is not None
    return sign_revocation(fake_trust.log, site, "", fake_trust.keys.admin, wall())


def test_a_site_is_revoked_by_name_with_the_admin_key(trust_atoll: Run, fake_trust: FakeTrust) -> None:
    done = trust_atoll("site", "revoke", "paris", "--reason", "its disk was stolen")
    assert done.code == 0, done.err
    assert fake_trust.log.revoked() == {fake_trust.paris}
    assert fake_trust.log.reasons()[fake_trust.paris] == "its disk was stolen"
    assert "paris" in done.out
    shown = trust_atoll("trust")
    assert "its disk was stolen" in shown.out
    assert "already" in trust_atoll("site", "revoke", "paris").out
    assert fake_trust.log.height == 2


def test_a_site_is_revoked_by_the_beginning_of_its_id_or_all_of_it(trust_atoll: Run, fake_trust: FakeTrust) -> None:
    assert trust_atoll("site", "revoke", fake_trust.paris.hex()[:10]).code == 0
    stranger = "ab" * 32
    told = json.loads(trust_atoll("--json", "site", "revoke", stranger).out)
    assert told["site"] == stranger
    assert fake_trust.log.revoked() == {fake_trust.paris, bytes.fromhex(stranger)}
    assert "no site lima" in trust_atoll("site", "revoke", "lima").err


def test_an_unknown_name_as_long_as_an_id_is_not_taken_for_one(trust_atoll: Run) -> None:
    assert "is known here" in trust_atoll("site", "revoke", "x" * 64).err


def test_ones_own_site_is_revoked_only_if_that_is_meant(trust_atoll: Run, fake_trust: FakeTrust) -> None:
    done = trust_atoll("site", "revoke", "berlin")
    assert done.code == 1
    assert "this site itself" in done.err
    done = trust_atoll("site", "revoke", "berlin", "--yes")
    assert fake_trust.log.revoked() == {fake_trust.berlin}
    assert "atoll issuer remove" in done.out, "its issuer key still works"


def test_somebody_elses_change_in_between_is_signed_upon(trust_atoll: Run, fake_trust: FakeTrust) -> None:
    fake_trust.meanwhile = [revoked(fake_trust, SiteId(b"\1" * 32))]
    assert trust_atoll("site", "revoke", "paris").code == 0
    assert fake_trust.log.revoked() == {b"\1" * 32, fake_trust.paris}
    assert fake_trust.log.fork is None


def test_a_member_becomes_an_issuer_with_one_command(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]
) -> None:
    done = trust_atoll("issuer", "add", "paris", *root_pass)
    assert done.code == 0, done.err
    identifier = key_id(fake_trust.issuer_key.public_key())
    assert fake_trust.log.holders()[identifier].site == fake_trust.paris
    assert "paris" in trust_atoll("trust").out


def test_an_issuer_is_removed_only_by_who_accepts_what_follows(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]
) -> None:
    warned = trust_atoll("issuer", "remove", "berlin", *root_pass)
    assert warned.code == 1
    for text in ("berlin, paris", "last issuer", "--yes", "atoll token create"):
        assert text in warned.err
    assert fake_trust.log.height == 1
    done = trust_atoll("--json", "issuer", "remove", "berlin", "--yes", *root_pass)
    assert json.loads(done.out)["locked_out"] == ["berlin", "paris"]
    assert fake_trust.keys.identity.issuer in fake_trust.log.revoked()


def test_an_issuer_without_sites_goes_without_a_question(
    trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]
) -> None:
    trust_atoll("issuer", "add", "paris", *root_pass)
    assert trust_atoll("issuer", "remove", "paris", *root_pass).code == 0
    assert len(fake_trust.log.issuers()) == 1
    again = trust_atoll("issuer", "add", "paris", *root_pass)
    assert again.code == 1
    assert "never comes back" in again.err


def test_the_root_key_may_be_where_no_agent_is(
    trust_atoll: Run, bare: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...], tmp_path: Path, founded: Path
) -> None:
    asked, signed, log = (tmp_path / name for name in ("asked", "signed", "log"))
    assert trust_atoll("issuer", "request", "--out", asked).code == 0
    operator = founded.parent / "state/identity/operator/root.key"
    far = ("--socket", tmp_path / "nobody.sock")
    key = ("--root-key", operator, *root_pass)
    done = bare(*far, "issuer", "add", "--request", asked, "--out", signed, *key)
    assert done.code == 0, done.err
    assert "atoll trust import" in done.out
    assert trust_atoll("trust", "import", signed).code == 0
    assert len(fake_trust.log.issuers()) == 2
    assert trust_atoll("trust", "export", "--out", log).code == 0
    done = bare(*far, "issuer", "remove", "paris", "--log", log, "--out", signed, *key)
    assert done.code == 0, done.err
    fake_trust.meanwhile = [revoked(fake_trust, SiteId(b"\1" * 32))]
    late = trust_atoll("trust", "import", signed)
    assert late.code == 1
    assert "export, sign and import again" in late.err
    assert fake_trust.log.fork is None
    wrong = bare(*far, "issuer", "remove", "paris", "--log", signed, *key)
    assert "is not a file of kind" in wrong.err


def test_a_fork_is_shown_and_mended(trust_atoll: Run, fake_trust: FakeTrust, root_pass: tuple[object, ...]) -> None:
    assert "not forked" in trust_atoll("trust", "mend", "--keep", "1", *root_pass).err
    one, other = revoked(fake_trust, SiteId(b"\1" * 32)), revoked(fake_trust, SiteId(b"\2" * 32))
    fake_trust.log.append(one)
    fake_trust.log.append(other)
    shown = trust_atoll("trust").out
    assert "FORKED    at height 2" in shown
    assert "branch 2" in shown
    refused = trust_atoll("site", "revoke", "paris")
    assert refused.code == 1
    assert "atoll trust mend" in refused.err
    assert "no branch 3" in trust_atoll("trust", "mend", "--keep", "3", *root_pass).err
    done = trust_atoll("trust", "mend", "--keep", "2", *root_pass)
    assert done.code == 0, done.err
    assert fake_trust.log.fork is None
    assert fake_trust.log.revoked() == {b"\1" * 32, b"\2" * 32}
    assert trust_atoll("site", "revoke", "paris").code == 0


def test_a_wrong_passphrase_and_a_missing_root_key_are_told(
    trust_atoll: Run, tmp_path: Path, root_pass: tuple[object, ...]
) -> None:
    wrong = tmp_path / "wrong"
    wrong.write_text("not this one\n")
    assert "does not open" in trust_atoll("issuer", "add", "paris", "--passphrase-file", wrong).err
    missing = trust_atoll("issuer", "add", "paris", "--root-key", tmp_path / "none.key", *root_pass)
    assert "there is no root key" in missing.err
    assert "atoll trust export" in missing.err
    assert "name exactly one site" in trust_atoll("issuer", "add", *root_pass).err


def test_a_site_that_tells_nonsense_is_not_signed_for(trust_atoll: Run, fake_trust: FakeTrust) -> None:
    fake_trust.trust_entries = lambda: (b"noise",)  # type: ignore[method-assign]
    assert trust_atoll("site", "revoke", "paris").code == 1
    fake_trust.trust_entries = tuple  # type: ignore[method-assign]
    assert "no genesis" in trust_atoll("site", "revoke", "paris").err
