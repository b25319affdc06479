"""A cluster gets a second admin and names for both, while one site runs a release that knows no names."""

import pytest
from daemon_cluster import Daemon, that_met, wait_for
from released_sites import released_program

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]


def is_advised(site: Daemon) -> bool:
    return "advice   only admin key" in site.cli("doctor", ok=False).stdout


def test_a_second_admin_ends_the_advice_and_is_shown_by_name(tmp_path) -> None:
    with that_met({"hub": "DE", "shop": "DE"}) as sites:
        hub, shop = sites
        root, file = ("--passphrase-file", str(hub.folder / "passphrase")), str(tmp_path / "bob.key")
        assert (is_advised(hub), is_advised(shop)) == (True, False)
        (first,) = hub.get("/1/trust")["admins"]
        hub.cli("admin", "name", first[:8], "anna", *root)
        assert is_advised(hub)
        bob = hub.json("admin", "key", "--out", file)
        for name, why in (("anna", "is called anna already"), ("deadbeef", "looks like the id")):
            assert why in hub.cli("admin", "add", bob["public"], "--name", name, *root, ok=False).stderr
        hub.cli("admin", "add", bob["public"], "--name", "bob", *root)
        assert not is_advised(hub)
        wait_for(lambda: len(shop.get("/1/trust")["admins"]) == 2, 30, "the shop knows bob", sites)
        assert f"anna ({first[:8]})" in shop.cli("trust").stdout
        hub.cli("renew", "shop", "--admin-key", file)
        wait_for(lambda: f"by admin bob ({bob['admin'][:8]})" in shop.log(), 30, "the log names bob", sites)
        hub.cli("status", "shop")
        (order,) = wait_for(lambda: shop.get("/1/audit/report")["commands"], 30, "the audit log names bob", sites)
        assert (order["command"], order["by"], order["site"]) == ("renew", f"admin bob ({bob['admin'][:8]})", "hub")
        report = shop.cli("audit", "report").stdout
        assert report.startswith("Nothing has left")
        assert order["by"] in report

        shop.stop()
        shop.program = released_program(tmp_path / "released")
        shop.start().wait_ready()
        hub.cli("admin", "name", "bob", "robert", *root)
        hub.cli("app", "token", "create", "till", "--scope", "read", "--fleet", "--admin-key", file)
        head = hub.get("/1/trust")["head"]
        wait_for(lambda: shop.get("/1/trust")["head"] == head, 60, "the older site reads the log", sites)
        assert "admin_names" not in shop.get("/1/trust")
        wait_for(lambda: shop.get("/1/documents")["documents"], 60, "it accepts the named key", sites)

        assert "there is no admin" in hub.cli("admin", "remove", first[:2], *root, ok=False).stderr
        hub.cli("admin", "remove", "robert", *root)
        hub.stop()
        hub.start().wait_ready()
        assert [version["author_name"] for version in hub.json("history", "scope", "till")["history"]] == [
            "anna",
            "robert",
        ]
        assert hub.cli("get").stdout.startswith(f"# signed by anna ({first[:12]})\n")
        assert "robert (" in hub.cli("history", "scope", "till").stdout
