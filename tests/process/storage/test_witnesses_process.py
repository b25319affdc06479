"""A site is restored on a new disk, and nothing that was revoked or spent since its backup comes back."""

import shutil
from contextlib import closing
from http.client import HTTPConnection

import pytest
from daemon_cluster import Daemon, that_met, wait_for

from agent.daemon.core.witness_record_state import SECRET_FILE, ensure_note_secret

pytestmark = [pytest.mark.process, pytest.mark.timeout(300)]

CODE = "ab" * 32
RECIPIENT = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p"


def configure(site: Daemon) -> None:
    path = site.folder / "patients.csv"
    path.write_text("age\n" + "40\n60\n" * 200)
    site.configure(
        f'[datasets.patients]\npath = "{path}"\nstatistics = ["*"]\n[datasets.patients.privacy]\nepsilon_total = 9.0\n'
        f'[backups]\nrecipients = ["{RECIPIENT}"]\n'
    )


def ask(site: Daemon, token: str) -> tuple[int, str]:
    with closing(HTTPConnection(site.http, timeout=30)) as connection:
        connection.request("GET", "/v2", headers={"Authorization": f"Bearer {token}"})
        response = connection.getresponse()
        return response.status, response.read().decode()


def finding(site: Daemon) -> dict:
    return next(check for check in site.get("/1/doctor")["checks"] if check["check"] == "witnesses")


def budget(site: Daemon) -> tuple[float, bool]:
    ledger = site.get("/1/privacy")["datasets"][0]
    return ledger["spent"], ledger["is_in_doubt"]


def create_token(site: Daemon, *words: str) -> str:
    return site.json("app", "token", "create", *words, "--scope", "read")["token"]


def test_revocations_and_charges_outlive_the_disk() -> None:
    with that_met(dict.fromkeys(("hub", "shop", "other"), "DE"), configure) as sites:
        hub, shop, _ = sites
        tokens = [create_token(shop, "kept"), create_token(shop, "leaked"), create_token(hub, "all", "--fleet")]
        wait_for(lambda: ask(shop, tokens[2])[0] == 200, 30, "the fleet's token arrives", sites)
        shop.cli("code", "approve", CODE)
        (shop.folder / "secret").write_text("battery staple\n")
        backup = (str(shop.folder / "backup"), "--passphrase-file", str(shop.folder / "secret"))
        secret = (shop.identity_dir / SECRET_FILE).read_bytes()
        (shop.identity_dir / SECRET_FILE).unlink()  # as in a backup of 0.4
        shop.cli("backup", *backup)

        hub.cli("dataset", "describe", "patients", "--epsilon", "1", "--range", "age=0,100")
        shop.cli("code", "revoke", CODE)
        hub.stop()
        assert "have not acknowledged" in shop.cli("app", "token", "revoke", "leaked").stderr
        assert "(hub)" in finding(shop)["evidence"]
        hub.start().wait_ready()
        wait_for(lambda: "2 of 2" in finding(shop)["evidence"], 60, "the note is sent again", sites)
        shop.crash()
        hub.cli("app", "token", "revoke", "all", "--fleet")
        hub.stop()

        shutil.rmtree(shop.state_dir)
        shop.cli("restore", *backup)
        assert ensure_note_secret(shop.identity_dir)
        assert (shop.identity_dir / SECRET_FILE).read_bytes() == secret
        shop.start().wait_ready(60)
        assert [ask(shop, token)[0] for token in tokens] == [503] * 3
        assert "atoll witnesses skip" in ask(shop, tokens[0])[1]
        assert "waits for its witnesses (hub" in shop.cli("status", ok=False).stdout
        assert "hub has not responded" in shop.cli("witnesses", "list").stdout
        assert ask(shop, create_token(shop, "new"))[0] == 200

        hub.start()
        wait_for(lambda: not shop.get("/1/status")["witnesses"]["is_waiting"], 60, "the wait ends", sites)
        assert [ask(shop, token)[0] for token in tokens] == [200, 401, 401]
        assert not any(code["approved_at"] for code in shop.get("/1/code")["code"])
        wait_for(lambda: budget(shop) == (1.0, False), 30, "the budget continues", sites)
        assert shop.json("witnesses", "skip") == {"was_waiting": False}
        assert not any("Traceback" in site.log() for site in sites)
