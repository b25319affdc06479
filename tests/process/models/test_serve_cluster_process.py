"""``atoll serve`` on a network, and its growth into a cluster. Each machine is a network namespace."""

import contextlib
import json
import os
import pty
import re
import shlex
import stat
import subprocess
import time
import tomllib

import pytest
from daemon_cluster import patient, wait_for
from local_sites import ATOLL, DOUBLE, new_user
from namespaces import MUST_RUN, ip, lan, tool, why_not

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(600),
    pytest.mark.skipif(bool(why_not("nft")) and not MUST_RUN, reason=why_not("nft")),
]

PASSPHRASE = "correct horse battery staple"
DOUBLED = "[[2.0,4.0]]"
FIRST_TIME = ("--own-jurisdiction", "DE", "--own-name", "berlin", "--passphrase-file", "passphrase")


@pytest.fixture
def users():
    """A user at each of two machines, 10.7.0.1 and 10.7.0.2."""
    with lan("a", "b") as machines, contextlib.ExitStack() as stack:
        made = []
        for number, machine in enumerate(machines.values(), 1):
            machine.add(f"10.7.0.{number}/24")
            user = stack.enter_context(new_user(has_own_address=False, within=machine.within))
            user.machine = machine
            (user.home / "passphrase").write_text(PASSPHRASE)
            made.append(user)
        yield made


def status_of(user, url, token=""):
    header = f"-H 'Authorization: Bearer {token}'" if token else ""
    options = "--silent --insecure --noproxy '*' -o /dev/null -w '%{http_code}'"
    return user.shell(f"curl {options} {header} {url}/v2/models/double/ask -d '[[1,2]]'")


def answer(user, *words):
    done = user.atoll(*words, "--json")
    assert done.returncode == 0, done
    return json.loads(done.stdout)


def add(user, name, *options):
    return answer(user, "site", "add", name, "--jurisdiction", "FR", *options)


def living(user, *options):
    rows = answer(user, "members", *options)["members"]
    return {(row["name"], row["jurisdiction"]) for row in rows if row["status"] == "alive"}


def add_at_terminal(user, name, answers):
    """Type each answer after its question, and return the printed command."""
    keyboard, terminal = pty.openpty()
    process = user.start("setsid", "--ctty", "--wait", *ATOLL, "site", "add", name, stdin=terminal, stderr=terminal)
    os.close(terminal)
    with os.fdopen(keyboard, "r+b", buffering=0) as typing:
        for question, text in answers:
            shown = b""
            while question.encode() not in shown:
                shown += typing.read(1)
            typing.write(f"{text}\n".encode())
        printed = process.communicate(timeout=patient(120))[0]
        assert process.returncode == 0, typing.read(4096)
    (command,) = re.findall(r"(?m)^  atoll serve .*", printed)
    return shlex.split(command)[2:]


def test_beyond_loopback_requests_need_a_token_that_outlasts_restarts(users):
    owner, other = users
    for wrong in ("10.7.0.2", "nowhere.invalid"):
        assert "has no such address" in owner.atoll("serve", DOUBLE, "--host", wrong).stderr
    serving = owner.serve(DOUBLE, "--host", "0.0.0.0")
    url, token = serving.told["url"], serving.told["token"]
    assert (url, serving.told["request_problem"], serving.ask(other)) == ("https://10.7.0.1:8000", "", DOUBLED)
    request = serving.told["request"]
    assert other.run("sh", "-c", re.sub(r"sha256//\S{4}", "sha256//AAAA", request) + " --noproxy '*'").returncode == 90
    other.shell(f"curl --noproxy '*' --fail --cacert {serving.told['certificate']} {url}/v2/health/live")
    assert owner.atoll("reload").stdout == "nothing has changed\n"
    assert status_of(other, url) == status_of(other, url, token[:-2]) == "401"
    assert "runs already, at host 0.0.0.0" in owner.atoll("serve", DOUBLE, "--host", "127.0.0.1").stderr
    assert stat.S_IMODE((owner.folder / "token").stat().st_mode) == 0o600
    serving.stop()
    holders = [path.name for path in owner.home.rglob("*") if path.is_file() and token.encode() in path.read_bytes()]
    assert holders == ["token"]

    serving = owner.serve(DOUBLE, "--host", "10.7.0.1")
    assert (serving.told["token"], serving.told["request"], serving.ask(other)) == (token, request, DOUBLED)
    serving.stop()

    (owner.folder / "token").unlink()
    process = owner.start(*ATOLL, "serve", DOUBLE, "--host", "10.7.0.1")
    assert any("the former one works no more" in line for line in process.stdout)
    assert status_of(other, url, token) == "401"
    assert status_of(other, url, (owner.folder / "token").read_text().strip()) == "200"
    process.terminate()
    process.wait(patient(60))
    told = owner.serve(DOUBLE).told
    assert (told["token"], told["certificate"], told["url"]) == (None, None, "http://127.0.0.1:8000")


def test_a_regular_site_does_not_start_beyond_loopback_without_tls(users):
    owner, _ = users
    (owner.home / "site.toml").write_text(f'[site]\nstate_dir = "{owner.home}/s"\n[listen]\nhttp_host = "10.7.0.1"\n')
    place = ("--name", "a", "--region", "north", "--tier", "core", "--jurisdiction", "DE")
    assert (
        "plain_http" in owner.atoll("init", *place, "--config", "site.toml", "--passphrase-file", "passphrase").stdout
    )
    refused = owner.atoll("run", "--config", "site.toml")
    assert (refused.returncode, "set plain_http = true in [listen]" in refused.stderr) == (1, True)


def test_all_addresses_of_ipv6_are_said_to_leave_out_ipv4(users):
    owner, _ = users
    serving = owner.serve(DOUBLE, "--host", "::", "--plain-http")
    assert "only over IPv6; for IPv4, give --host 0.0.0.0" in serving.errors
    assert status_of(owner, "http://[::1]:8000", serving.told["token"]) == "200"


def test_one_command_on_each_machine_makes_a_cluster_that_outlasts_restarts(users):
    one, two = users
    assert "start `atoll serve MODEL`" in one.atoll("site", "add", "paris").stderr
    first = one.serve(DOUBLE)
    key = answer(one, "app", "token", "create", "shop", "--fleet", "--scope", "infer:double")["token"]
    first.stop()  # so that it has stored some usage, and prints a request with a token
    first = one.serve(DOUBLE)
    identity = answer(one, "status")["site"]
    assert "never guessed" in one.atoll("site", "add", "paris", "--jurisdiction", "FR").stderr
    assert "write FR" in one.atoll("site", "add", "paris", "--jurisdiction", "France", *FIRST_TIME).stderr
    assert ":7411" not in one.machine.run(tool("ss"), "-lntu")

    answers = [
        ("at this machine: ", "de"),
        ("at paris [DE]: ", "FR"),
        ("root key: ", PASSPHRASE),
        ("Again: ", PASSPHRASE),
    ]
    words = add_at_terminal(one, "paris", answers)
    status = answer(one, "status")
    assert (status["site"], status["jurisdiction"], first.ask()) == (identity, "DE", DOUBLED)
    assert not (one.folder / "state/identity/operator/passphrase").exists()
    assert one.atoll("trust", "group", "EU", "--passphrase-file", "passphrase").returncode == 0

    spare = add(one, "paris")["token"]
    second = two.serve(*words)
    assert "the name paris is taken" in one.atoll("serve", "--join", spare).stderr
    assert [(model["name"], model["state"]) for model in second.told["models"]] == [("double", "ready")]
    assert (second.ask(), status_of(two, second.told["url"], key)) == (DOUBLED, "200")
    both = {(status["name"], "DE"), ("paris", "FR")}
    assert living(two) == both
    assert "has a site called paris" in one.atoll("site", "add", "paris", "--jurisdiction", "FR").stderr
    assert "first site" in two.atoll("site", "add", "lyon", "--jurisdiction", "FR").stderr
    assert "its own command" in one.atoll("serve", *words).stderr

    assert first.stop() == second.stop() == 0
    second = two.serve(*words)
    assert second.ask() == DOUBLED, "it serves alone"
    first = one.serve(DOUBLE)
    assert first.told["is_reused"]
    wait_for(lambda: living(one) == living(two) == both, 60, "they meet again")

    # The other site does not run code without its operator's approval, which must not stop this one.
    (one.home / "greet.py").write_text("def answer(text: str):\n    return 'hello'\n")
    assert one.serve("greet.py").ask() == '"hello"'

    third = one.serve("--join", add(one, "lyon")["token"], "--host", "0.0.0.0")
    assert third.told["url"] == "https://10.7.0.1:8010"
    assert status_of(two, third.told["url"]) == "401"
    assert status_of(two, third.told["url"], third.told["token"]) == "200"
    wait_for(lambda: living(two) == {*both, ("lyon", "FR")}, 60, "all three know each other")
    third.stop()
    assert one.serve("--join", "lyon").told["site"] == "lyon"


def test_the_second_site_keeps_all_models_while_the_first_one_stops_and_starts(users):
    one, two = users
    first, other = one.serve(DOUBLE), one.serve(DOUBLE, "--name", "other")
    second = two.serve("--join", add(one, "paris", *FIRST_TIME)["token"])
    assert other.stop() == first.stop() == 0
    assert "`atoll model undeploy other`" in (one.home / "errors-1").read_text()
    one.serve(DOUBLE)
    assert one.served_models() == {"double:1", "other:1"}
    assert {model["name"] for model in answer(two, "status")["models"]} == {"double", "other"}

    (one.home / "greet.py").write_text("def answer(text: str):\n    return 'hello'\n")
    assert "`atoll model deploy greet --everywhere`" in one.atoll("model", "push", "greet.py").stdout
    assert "atoll code approve" in one.atoll("model", "deploy", "greet", "--everywhere").stderr
    wait_for(lambda: "atoll code approve" in (two.home / "errors-0").read_text(), 60, "its terminal tells")
    wait_for(lambda: "atoll code approve" in one.atoll("model", "status", "greet").stdout, 60, "the first site tells")
    answer(one, "model", "undeploy", "other")
    assert "atoll model deploy other" in one.atoll("infer", "other", "x=[[1,2]]").stderr

    second.stop()
    assert "`atoll serve --join paris`" in two.atoll("status").stderr


def test_obstacles_are_explained_and_both_sites_become_regular_ones(users):
    one, two = users
    # The other machine is not in the network of the first one's default route.
    ip("-n", one.machine.space, "link", "add", "wan0", "type", "veth", "peer", "name", "wan1")
    one.machine.add("10.9.0.1/24", interface="wan0")
    for interface in ("wan0", "wan1"):
        one.machine.link("up", interface)
    one.machine.ip("route", "add", "default", "dev", "wan0")
    one.folder.mkdir(parents=True)
    one.add_settings("[discovery]\nmdns = false")
    first = one.serve(DOUBLE)
    added = add(one, "paris", *FIRST_TIME, "--ttl", "1m")
    expires_at = time.monotonic() + 61
    assert added["addresses"] == ["10.9.0.1:7411", "10.7.0.1:7411"]

    rules = "table inet wall { chain input { type filter hook input priority 0; tcp dport 7411 drop; }; }"
    one.machine.run(tool("nft"), rules)
    assert "lets in TCP and UDP port 7411" in two.atoll("serve", "--join", added["token"]).stderr
    assert not [*two.folder.with_name("joined").iterdir()]
    one.machine.run(tool("nft"), "delete table inet wall")

    time.sleep(max(0, expires_at - time.monotonic()))
    errors = two.atoll("serve", "--join", added["token"]).stderr
    assert "has expired" in errors
    assert "repeat `atoll site add paris`" in errors

    added = add(one, "paris", "--announce", "10.9.0.1:443")
    assert added["addresses"][0] == "10.9.0.1:443"
    first.stop()
    assert "check that the first site runs" in two.atoll("serve", "--join", added["token"]).stderr
    first = one.serve(DOUBLE)
    second = two.serve("--join", added["token"])
    assert [model["state"] for model in second.told["models"]] == ["ready"]
    assert second.ask() == DOUBLED

    place = ("--name", "a", "--region", "b", "--tier", "edge", "--jurisdiction", "DE")
    for user, serving in ((one, first), (two, second)):
        move = ("--from", os.path.dirname(serving.told["config"]), "--config", user.home / "atoll.toml")  # noqa: PTH120
        assert "stop `atoll serve` first" in user.atoll("join", *move).stderr
        serving.stop()
        assert "atoll join --from" in user.atoll("init", *move, *place).stderr
        done = user.atoll("join", *move, "--state-dir", user.home / "state")
        assert (done.returncode, done.stderr, "note" in done.stdout) == (0, "", False), done
        user.start(*ATOLL, "run", "--config", "atoll.toml", stderr=subprocess.DEVNULL)
    assert [*tomllib.loads((two.home / "atoll.toml").read_text())] == ["site"]
    wait_for(lambda: living(two, "--config", "atoll.toml") == {("berlin", "DE"), ("paris", "FR")}, 90, "they meet")
    wait_for(lambda: second.ask() == first.ask() == DOUBLED, 60, "both serve it")


def test_a_site_is_not_opened_at_the_cost_of_its_data(users):
    user, _ = users
    serving = user.serve(DOUBLE)
    (user.home / "shop.toml").write_text('[application.shop]\nresidency = ["local"]\n')
    answer(user, "apply", "shop.toml")
    serving.stop()
    user.serve(DOUBLE)
    assert "add --yes" in user.atoll("site", "add", "paris", "--jurisdiction", "FR", *FIRST_TIME).stderr
    assert ":7411" not in user.machine.run(tool("ss"), "-lntu")
    assert add(user, "paris", *FIRST_TIME, "--yes")["addresses"] == ["10.7.0.1:7411"]


def test_init_from_writes_a_short_file_and_warns_of_nothing_that_the_settings_have_solved(users):
    user, _ = users
    user.folder.mkdir(parents=True)
    user.add_settings(
        '[listen]\nhttp_port = 9000\nmesh_port = 7411\nannounce = ["10.7.0.1"]\n[serving.code]\nprocesses = 1'
    )
    user.serve(DOUBLE).stop()
    listening = "import socket, time; s = socket.create_server(('127.0.0.1', 8000)); print(flush=True); time.sleep(600)"
    user.start(ATOLL[0], "-c", listening).stdout.readline()
    place = ("--name", "berlin", "--region", "north", "--tier", "core", "--jurisdiction", "DE")
    files = ("--config", "atoll.toml", "--state-dir", user.home / "state", "--passphrase-file", "passphrase")
    done = user.atoll("init", "--from", user.folder, *place, *files)
    assert (done.returncode, done.stderr, "note" in done.stdout) == (0, "", False), done
    text = (user.home / "atoll.toml").read_text()
    assert tomllib.loads(text) == {
        "site": {"name": "berlin", "state_dir": str(user.home / "state")},
        "listen": {"http_port": 9000, "announce": ["10.7.0.1"]},
        "serving": {"code": {"processes": 1}},
    }
    assert "docs/configuration.md" in text
    assert len(text.splitlines()) < 20
