"""The founding hub is replaced from one terminal, while one shop is switched off."""

import json

import pytest
from daemon_cluster import Daemon, running, that_met, wait_for

from agent.drivers.system import keystore

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]
PLACE = ("--region", "south", "--tier", "edge", "--jurisdiction", "DE")


def issuer_of(site: Daemon) -> str:
    return keystore.load(site.identity_dir).identity.issuer.hex()


def keys(site: Daemon) -> dict[str, tuple[str, int]]:
    return {key["name"]: (key["state"], key["used"]) for key in site.get("/1/enrolment")["keys"]}


def test_a_hub_is_retired_from_another_site() -> None:  # noqa: PLR0915 - the steps share their sites
    with that_met(dict.fromkeys(("old", "new", "shop", "closed"), "DE")) as sites:
        old, new, shop, closed = sites
        first, second = (Daemon(old.folder.parent, name, "[discovery]\nmdns = false") for name in ("first", "second"))
        admin = ("--admin-key", str(old.identity_dir / "admin.key"))
        root = ("--passphrase-file", str(old.folder / "passphrase"))
        retire = ("issuer", "retire", "old", *admin)
        assert "there is no admin key" in new.cli("renew", "shop", ok=False).stderr
        assert new.json("renew", "shop", *admin)["renewed_by"] == "old"
        assert "no issuer can take over" in new.cli(*retire, ok=False).stderr
        key = old.cli("enrol", "key", "create", "early", *PLACE, "--accept-all").stdout.strip()
        with running(first):
            first.cli("join", key)
        closed.stop()
        old.cli("issuer", "add", "new", *root)
        successor = wait_for(lambda: new.get("/1/trust")["own_issuer"], 30, "new is an issuer", sites)
        wait_for(lambda: keys(new), 30, "new knows the key", sites)
        assert "atoll issuer retire old" in old.cli("issuer", "remove", "old", *root, ok=False).stderr

        assert "is this site itself" in old.cli("site", "retire", "old", *root, ok=False).stderr
        assert "there is no root key" in new.cli("site", "retire", "old", *admin, ok=False).stderr
        assert "(retired)" not in new.cli("trust").stdout
        root_key = ("--root-key", str(old.identity_dir / "operator/root.key"))
        for_good = ("site", "retire", "old", *admin, *root, *root_key, "--grace", "2s")
        done = new.cli(*for_good, "--json", ok=False)
        told = json.loads(done.stdout)
        assert (done.returncode, told["off"], told["waiting"]) == (1, ["closed"], {})
        assert not new.get("/1/trust")["revoked"]
        assert "enrolment key early know no address" in done.stderr
        assert {issuer_of(host) for host in (old, new, shop)} == {successor}
        assert new.admin.post("/1/sites/-/enrolled")["used"] == {"early": 1}

        for site in (old, shop):
            site.stop()
            site.start().wait_ready()
        assert {site.admin.post("/1/renew")["renewed_by"] for site in (old, shop) * 6} == {"new"}
        assert "retired" in old.cli("token", "create", "--name", "x", *PLACE, ok=False).stderr
        assert "old (retired)" in old.cli("trust").stdout
        with running(second):
            second.cli("join", key)
            assert issuer_of(second) == successor
        closed.start().wait_ready()
        wait_for(lambda: issuer_of(closed) == successor, 90, "it moves without being asked", sites)

        old.cli(*retire, "--undo")
        assert old.json("renew")["renewed_by"] == "this site itself"
        wait_for(lambda: {"new", "shop", "closed"} <= set(old.alive()), 30, "all are back", sites)
        assert "atoll issuer remove old" in old.cli(*retire).stdout
        old.cli("enrol", "key", "create", "late", *PLACE)
        wait_for(lambda: "late" in keys(new), 30, "new has heard", sites)
        retired = new.cli(*for_good)
        assert "old is revoked, and its issuer key removed" in retired.stdout
        assert new.json(*for_good)["is_revoked"]
        assert sorted(row["kind"] for row in new.get("/1/trust")["revoked"]) == ["issuer", "site"]
        old.stop()
        wanted = {"early": ("unreachable", 2), "late": ("valid", 0)}
        wait_for(lambda: keys(new) == wanted, 60, "the first key's address is gone", sites)
        assert f"{old.host}:7411" in new.cli("enrol", "key", "list").stderr
        for site in sites[1:]:
            site.stop()
        for site in sites[1:]:
            site.start().wait_ready()
        wait_for(lambda: {"new", "closed"} <= set(shop.alive()), 60, "they meet without the old hub", sites)
        assert shop.json("renew", "closed", *admin)["renewed_by"] == "new"
        assert not [member.name for member in sites if "Traceback" in member.log()]
