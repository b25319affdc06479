"""The support bundle has what helps, and none of the secrets that are planted everywhere."""

import json
import logging
import tarfile

import orjson
import pytest

from agent.cli.doctor import support_bundle
from agent.drivers.telemetry.recent_log import keep_recent
from agent.logic.serving.token_authentication import mint

SECRETS = {
    "join token": "atoll1.q83vEjRWeJCrze8SNFZ4kAbcd",
    "application token": mint(b"s" * 32)[0],
    "private key": "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEIKp3Q9\n-----END PRIVATE KEY-----",
    "upstream key": "one that looks like words",
    "upstream key in the environment": "open sesame",
    "mail password": "smtp_password=hunter2hunter2",
    "webhook": "https://hooks.example.org/services/T0/B0/a1b2c3d4e5f6a7b8c9d0e1f2",
    "passphrase": "passphrase: correct-horse-battery",
    "data path": "/srv/ward-7/mrs-okafor",
    "query": "select * from mrs_okafor",
}
HARMLESS = ("-----BEGIN PRIVATE KEY-----", "-----END PRIVATE KEY-----", "passphrase:", "smtp_password=")


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A stopped site with secrets in its settings, files and log, also in one that nobody has cleaned."""
    (tmp_path / "big.key").write_text(f"{SECRETS['upstream key']}\n")
    monkeypatch.setenv("BIG_KEY", SECRETS["upstream key in the environment"])
    config = tmp_path / "atoll.toml"
    config.write_text(
        f'[site]\nname = "berlin"\nstate_dir = "{tmp_path}/state"\n'
        f'[datasets.scans]\npath = "{SECRETS["data path"]}"\nquery = "{SECRETS["query"]}"\n'
        f'[upstreams.big]\nurl = "http://127.0.0.1:1/v1"\nkey_file = "{tmp_path}/big.key"\n'
        '[upstreams.other]\nurl = "http://127.0.0.1:1/v1"\nkey_variable = "BIG_KEY"\n'
    )
    log = tmp_path / "state/recent.log"
    log.parent.mkdir()
    record = {"at": 1.7e9, "process": "control", "level": "info", "name": "x"}
    log.write_bytes(b"".join(orjson.dumps(record | {"text": secret}) + b"\n" for secret in SECRETS.values()))
    return config


def content(path):
    with tarfile.open(path) as archive:
        return {
            member.name.removeprefix("atoll-support/"): archive.extractfile(member).read().decode()
            for member in archive.getmembers()
        }


@pytest.mark.slow
def test_a_stopped_site_has_a_bundle_without_secrets(site, tmp_path, bare):
    file = tmp_path / "bundle.tar.gz"
    done = bare("support-bundle", str(file), "--config", str(site))
    assert "Nothing was sent" in done.out
    parts = content(file)
    assert {*parts} == {"README.txt", *support_bundle.PARTS}
    assert all(name in done.out for name in support_bundle.PARTS)
    assert file.stat().st_mode & 0o777 == 0o600
    text = "\n".join(parts.values())
    for kind, secret in SECRETS.items():
        for piece in secret.splitlines():
            for word in (piece, piece.split("=")[-1], piece.split(": ")[-1], piece.rpartition("/")[2]):
                assert word in HARMLESS or word not in text, kind
    assert "no agent responds" in parts["status.json"]
    assert json.loads(parts["settings.json"])["listen"]["http_port"] == 8000
    assert json.loads(parts["sizes.json"])["recent.log"]["bytes"] > 100
    assert "aiohttp" in json.loads(parts["versions.json"])["packages"]
    assert parts["log.txt"].count("control info:") == len(SECRETS)
    assert "File exists" in bare("support-bundle", str(file), "--config", str(site)).err


def test_a_part_that_fails_costs_no_other(site, tmp_path, bare, monkeypatch):
    def fail(_args, _settings):
        raise KeyError("fan1")

    monkeypatch.setitem(support_bundle.PARTS, "hardware.json", ("this machine", fail))
    file = tmp_path / "bundle.tar.gz"
    assert "not available: 'fan1'" in bare("support-bundle", str(file), "--config", str(site)).out
    parts = content(file)
    assert "not available: 'fan1'" in parts["hardware.json"]
    assert "aiohttp" in parts["versions.json"]


def test_a_running_sites_answers_are_in_it(founded, tmp_path, atoll):
    file = tmp_path / "bundle.tar.gz"
    assert json.loads(atoll("support-bundle", str(file), "--config", str(founded), "--json").out)["bytes"]
    parts = content(file)
    assert json.loads(parts["status.json"])["state"]
    assert json.loads(parts["members.json"])["members"]


def test_the_kept_log_has_no_texts_of_requests(tmp_path):
    from agent.drivers.telemetry.recent_log import read_recent  # noqa: PLC0415
    from agent.gateway.core.failed_and_slow_request_log import RequestLog  # noqa: PLC0415

    end = keep_recent(tmp_path / "recent.log", "gateway")
    RequestLog().answered("r1", "m:1", None, 500, 0.1, "cannot answer 'who is Smith?'")
    try:
        int("who is Smith?")
    except ValueError:
        logging.getLogger("gateway").exception("request failed")
    end()
    first, second = (record["text"] for record in read_recent(tmp_path / "recent.log", 9)[0])
    assert first == "request r1 for m:1: 500 after 100 ms: [hidden]"
    assert "ValueError: [hidden]" in second
