"""``agent.cli.site.join`` against the real mesh listener and the real issuer's decisions."""

import io
import json
import os
import socket
import sys
import threading
import tomllib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from agent.cli.site import join as joining
from agent.cli.site import join_client
from agent.cli.site.environment_proxy import VARIABLES
from agent.cli.site.join_client import ConnectOptions, Route
from agent.config.read import load
from agent.drivers.database.store import Store
from agent.drivers.mesh import mdns
from agent.drivers.mesh.server import MeshServer
from agent.drivers.network import tls
from agent.drivers.system import keystore
from agent.drivers.system.keystore import SiteKeys
from agent.foundation.errors import Refused, Unreachable
from agent.logic.identity.join_tokens import (
    IssuerProof,
    JoinReply,
    JoinRequest,
    TokenRow,
    certify,
    create_token,
    decode_token,
    make_request,
    redeem,
)
from agent.wire.messagepack_codec import pack, unpack
from tests.unit.drivers import cluster_of_site_keys

if TYPE_CHECKING:
    from conftest import Atoll, LoopThread

NOW = datetime.now(UTC)


@pytest.fixture(autouse=True)
def _empty_network(monkeypatch: pytest.MonkeyPatch) -> None:
    """When no seed answers, ``join`` must not ask this machine's real network by multicast."""

    async def browse_once(*_: object) -> tuple[()]:
        return ()

    monkeypatch.setattr(mdns, "browse_once", browse_once)
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)


def free_port() -> int:
    with socket.socket() as found:
        found.bind(("127.0.0.1", 0))
        return int(found.getsockname()[1])


class Issuer:
    """A founded site that admits others; its token row is the only state."""

    def __init__(self, keys: SiteKeys) -> None:
        self.keys = keys
        self.port = free_port()
        self.row: TokenRow | None = None
        self.requests = 0
        self.answers = 1_000_000
        """How many requests are answered before it fails to."""

    def token(self, name: str = "paris", *, seeds: tuple[tuple[str, int], ...] | None = None) -> str:
        text, self.row = create_token(
            cluster=self.keys.cluster,
            issuer=self.keys.site,
            name=name,
            region="eu-west",
            tier="edge",
            jurisdiction="FR",
            roles=(),
            seeds=seeds or (("127.0.0.1", self.port),),
            entropy=os.urandom,
            now=NOW,
        )
        return text

    async def join(self, data: bytes) -> bytes:
        request = unpack(JoinRequest, data)
        self.requests += 1
        self.row, outcome = redeem(self.row, request, datetime.now(UTC))
        if isinstance(outcome, Refused):
            raise outcome
        if self.requests > self.answers:
            raise ZeroDivisionError  # after the row is written, before the answer
        assert self.keys.issuer is not None
        chain = certify(self.keys.issuer, request, outcome, datetime.now(UTC))
        return pack(JoinReply(chain, self.keys.root, (("10.1.2.3", 7411),), self.keys.trust))

    def proof(self) -> bytes:
        return pack(IssuerProof(self.keys.chain, self.keys.root))

    async def nobody(self, *_: object) -> None:
        raise AssertionError

    async def start(self, proof: bytes | None = None) -> MeshServer:
        verify = tls.verifier(self.keys, frozenset, lambda: datetime.now(UTC))
        server = MeshServer(self.keys, verify, self.nobody, proof or self.proof(), self.join)  # type: ignore[arg-type]
        await server.start("127.0.0.1", self.port)
        return server


@pytest.fixture
def issuer(founded: Path) -> Issuer:
    return Issuer(keystore.load(load(founded).identity_dir))


@pytest.fixture
def listening(issuer: Issuer, loop_thread: "LoopThread") -> Iterator[Issuer]:
    server = loop_thread.run(issuer.start())
    yield issuer
    loop_thread.run(server.stop())


Join = Callable[..., "Outcome"]
if TYPE_CHECKING:
    from conftest import Outcome


@pytest.fixture
def join(bare: "Atoll", tmp_path: Path) -> Join:
    return lambda token, *more: bare(
        *("join", token, "--config", tmp_path / "atoll.toml"),
        *("--state-dir", tmp_path / "state", "--timeout", "5"),
        *more,
    )


def test_a_token_makes_a_machine_a_site(
    listening: Issuer, join: Join, tmp_path: Path, loop_thread: "LoopThread"
) -> None:
    found = join(listening.token())
    assert (found.code, found.err) == (0, "")
    assert "eu-west, edge, FR" in found.out
    settings = load(tmp_path / "atoll.toml")
    keys = keystore.load(settings.identity_dir)
    assert keys.cluster == listening.keys.cluster
    assert keys.identity.claims.name == settings.site.name == "paris"
    assert keys.issuer is None
    assert keys.trust == listening.keys.trust
    assert settings.seeds == (("127.0.0.1", listening.port), ("10.1.2.3", 7411))

    async def kept() -> str:
        store = await Store.open(settings.store_path)
        try:
            return await store.read(
                lambda database: next(
                    str(row["value"]) for row in database["meta"].rows if row["key"] == joining.SEEDS_KEY
                )
            )
        finally:
            await store.close()

    assert loop_thread.run(kept()) == f"127.0.0.1:{listening.port} 10.1.2.3:7411"


def test_scripts_learn_who_they_became(listening: Issuer, join: Join, monkeypatch: pytest.MonkeyPatch) -> None:
    token = listening.token()
    piped = io.TextIOWrapper(io.BytesIO(f"{token}\r\n".encode("utf-16")))  # as PowerShell saves it
    monkeypatch.setattr(sys, "stdin", piped)
    answer = json.loads(join("-", "--json").out)
    assert (answer["name"], answer["tier"]) == ("paris", "edge")
    assert answer["cluster"] == listening.keys.cluster.hex()


def test_a_used_token_is_refused_with_the_issuers_words(listening: Issuer, join: Join, tmp_path: Path) -> None:
    token = listening.token()
    assert join(token).code == 0
    (tmp_path / "atoll.toml").unlink()
    found = join(token, "--state-dir", tmp_path / "second")
    assert found.code == 1
    assert "the issuer refuses the join" in found.err
    assert "the token was used already" in found.err
    assert not (tmp_path / "second" / "identity" / "chain.pem").exists()
    assert not (tmp_path / "atoll.toml").exists()


def test_a_join_whose_answer_was_lost_succeeds_when_repeated(listening: Issuer, join: Join) -> None:
    token = listening.token()
    listening.answers = 0
    assert join(token).code == 1
    listening.answers = 9
    found = join(token)
    assert (found.code, found.err) == (0, "")
    assert listening.requests == 2


def test_a_place_that_cannot_be_written_costs_no_token(listening: Issuer, join: Join, tmp_path: Path) -> None:
    token = listening.token()
    (tmp_path / "file").touch()
    for words in (("--config", tmp_path / "file" / "atoll.toml"), ("--state-dir", tmp_path / "file" / "state")):
        found = join(token, *words)
        assert (found.code, "Not a directory" in found.err) == (1, True)
    assert listening.requests == 0
    assert [path.name for path in tmp_path.iterdir()] == ["file"]
    assert join(token).code == 0


def test_a_join_that_fails_after_the_answer_goes_on_when_repeated(
    listening: Issuer, join: Join, monkeypatch: pytest.MonkeyPatch
) -> None:
    token = listening.token()

    def full(*_: object, **__: object) -> None:
        raise OSError(28, "No space left on device")

    for step in ("write_settings", "keep_seeds", "complete_join"):
        with monkeypatch.context() as patch:
            patch.setattr(joining, step, full)
            assert join(token).code == 1
    assert join(token).code == 0


def test_an_issuer_that_is_away_leaves_no_half_site(issuer: Issuer, join: Join, tmp_path: Path) -> None:
    assert join(issuer.token()).code == 1
    assert list(tmp_path.iterdir()) == []


def test_a_seed_that_is_down_is_passed_over(listening: Issuer, join: Join) -> None:
    token = listening.token(seeds=(("127.0.0.1", free_port()), ("127.0.0.1", listening.port)))
    assert join(token).code == 0


def test_when_no_seed_answers_each_is_named_with_its_reason(issuer: Issuer, join: Join, tmp_path: Path) -> None:
    ports = free_port(), free_port()
    found = join(issuer.token(seeds=tuple(("127.0.0.1", port) for port in ports)))
    assert found.code == 1
    for port in ports:
        assert f"127.0.0.1:{port}: Connection refused" in found.err
    assert not (tmp_path / "state" / "identity" / "chain.pem").exists()


@pytest.mark.parametrize(("drops", "code"), [(join_client.DROPS_MAX, 0), (join_client.DROPS_MAX + 1, 1)])
def test_a_connection_that_a_busy_issuer_drops_is_tried_again(listening, join, monkeypatch, drops, code):
    real, dropped = join_client._secured, []

    def drop_at_first(*arguments):
        if len(dropped) < drops:
            dropped.append(arguments)
            raise ConnectionResetError
        return real(*arguments)

    monkeypatch.setattr(join_client, "_secured", drop_at_first)
    monkeypatch.setattr(join_client, "DROP_PAUSE_S", 0.0)
    assert join(listening.token()).code == code


def test_a_server_without_tls_is_told(issuer: Issuer, join: Join) -> None:
    with socket.create_server(("127.0.0.1", issuer.port)) as listener:

        def serve() -> None:
            connection, _ = listener.accept()
            with connection:
                connection.recv(4096)
                connection.sendall(b"HTTP/1.1 400 no TLS here\r\n\r\n")

        thread = threading.Thread(target=serve)
        thread.start()
        found = join(issuer.token())
        thread.join()
    assert found.code == 1
    assert "TLS failed" in found.err


def test_a_seed_that_shows_another_sites_chain_gets_no_request(
    issuer: Issuer, join: Join, loop_thread: "LoopThread", tmp_path: Path
) -> None:
    """Somebody in between passes the issuer's chain on, but cannot hold its key."""
    false = keystore.found_cluster(
        tmp_path / "false",
        name="false",
        region="r",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        passphrase="long enough",
        now=NOW,
    )
    token = issuer.token()
    between = Issuer(false.keys)
    between.port, between.row = issuer.port, issuer.row
    server = loop_thread.run(between.start(issuer.proof()))
    found = join(token)
    loop_thread.run(server.stop())
    assert found.code == 1
    assert "somebody may be intercepting" in found.err
    assert between.requests == 0


def test_a_seed_of_another_cluster_gets_no_request(listening: Issuer, join: Join, tmp_path: Path) -> None:
    other = keystore.found_cluster(
        tmp_path / "other",
        name="other",
        region="r",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        passphrase="long enough",
        now=NOW,
    )
    elsewhere = Issuer(other.keys)
    found = join(elsewhere.token(seeds=(("127.0.0.1", listening.port),)))
    assert found.code == 1
    assert "another cluster than the token" in found.err
    assert listening.requests == 0


def test_the_request_never_travels_on_a_connection_that_was_not_proven(
    listening: Issuer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The seed hangs up after its proof: another one must not get the request in its place."""
    token = decode_token(listening.token())
    keys = keystore.prepare_join(tmp_path / "identity")
    request = make_request(token, keys.site_private, keys.gossip_private)
    real = join_client._exchange

    def hang_up(connection: "object", method: str, path: str, body: bytes | None) -> bytes:
        answer = real(connection, method, path, body)  # type: ignore[arg-type]
        if method == "GET":
            connection.close()  # type: ignore[attr-defined]
        return answer

    monkeypatch.setattr(join_client, "_exchange", hang_up)
    with pytest.raises(Unreachable):
        join_client.ask_seed(token, request, Route("127.0.0.1", listening.port), 5.0, 5.0)
    assert listening.requests == 0


@pytest.mark.parametrize("mangle", [lambda t: t[:-5], lambda t: "x" + t, lambda _: ""])
def test_a_mangled_token_is_told_before_anything_is_made(
    issuer: Issuer, join: Join, tmp_path: Path, mangle: Callable[[str], str]
) -> None:
    found = join(mangle(issuer.token()))
    assert found.code == 1
    assert "token" in found.err
    assert not (tmp_path / "state").exists()


def test_a_site_does_not_join_twice(listening: Issuer, join: Join) -> None:
    assert join(listening.token()).code == 0
    found = join(listening.token("lyon"))
    assert found.code == 1
    assert "already holds an identity" in found.err


def test_an_answer_for_another_site_is_not_stored(
    listening: Issuer, join: Join, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = JoinReply(listening.keys.chain, listening.keys.root, (), listening.keys.trust)

    monkeypatch.setattr(join_client, "ask_seed", lambda *_: own)
    found = join(listening.token())
    assert found.code == 1
    assert "certified another site than asked for" in found.err
    assert not (tmp_path / "state" / "identity" / "chain.pem").exists()


# --- found on this network -----------------------------------------------------------------------
Places = tuple[tuple[str, int], ...]


def admitted(
    issuer: Issuer, folder: Path, seeds: Places, found: Places
) -> tuple[joining.IssuedCredentials | Exception, int]:
    """The result of joining, and how often this network was searched."""
    token = decode_token(issuer.token(seeds=seeds))
    looks = 0

    def look() -> Places:
        nonlocal looks
        looks += 1
        return found

    keys = keystore.prepare_join(folder / "identity")
    try:
        return joining.admit(token, keys, 5.0, ConnectOptions(browse=look)), looks
    except (Refused, Unreachable) as error:
        return error, looks


def test_the_network_is_asked_only_when_the_tokens_addresses_are_dead(listening: Issuer, tmp_path: Path) -> None:
    here, dead = ("127.0.0.1", listening.port), ("127.0.0.1", free_port())
    admission, looks = admitted(listening, tmp_path / "one", (here,), (dead,))
    assert isinstance(admission, joining.IssuedCredentials)
    assert looks == 0
    admission, looks = admitted(listening, tmp_path / "two", (dead,), (dead, here))
    assert isinstance(admission, joining.IssuedCredentials)
    assert looks == 1


def test_false_announcements_cost_a_little_time_and_nothing_else(
    listening: Issuer, tmp_path: Path, loop_thread: "LoopThread"
) -> None:
    """Another cluster's site and a dead port announce themselves as the issuer."""
    false = keystore.found_cluster(
        tmp_path / "false",
        name="false",
        region="r",
        tier="edge",
        jurisdiction="DE",
        roles=(),
        passphrase="long enough",
        now=NOW,
    )
    liar = Issuer(false.keys)
    server = loop_thread.run(liar.start())
    dead, here = ("127.0.0.1", free_port()), ("127.0.0.1", listening.port)
    found = (("127.0.0.1", liar.port), dead, here)
    admission, _ = admitted(listening, tmp_path, (dead,), found)
    loop_thread.run(server.stop())
    assert isinstance(admission, joining.IssuedCredentials)
    assert liar.requests == 0


def test_the_issuers_own_refusal_ends_the_search(listening: Issuer, tmp_path: Path) -> None:
    dead, here = ("127.0.0.1", free_port()), ("127.0.0.1", listening.port)
    token = decode_token(listening.token(seeds=(dead,)))
    first = keystore.prepare_join(tmp_path / "first")
    joining.admit(token, first, 5.0, ConnectOptions(browse=lambda: (here,)))
    second = keystore.prepare_join(tmp_path / "second")
    with pytest.raises(Refused, match="the token was used already"):
        joining.admit(token, second, 5.0, ConnectOptions(browse=lambda: (here, here)))
    assert listening.requests == 2


def test_without_multicast_nothing_is_looked_for(issuer: Issuer, tmp_path: Path) -> None:
    path = tmp_path / "atoll.toml"
    path.write_text(f'[site]\nstate_dir = "{tmp_path}"\n[discovery]\nmdns = false\n')
    assert joining.announced(decode_token(issuer.token()), load(path)) == ()


def test_a_machine_joins_with_the_token_that_was_left_for_it(
    listening: Issuer, bare: "Atoll", tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "join.token"
    monkeypatch.setattr(joining, "TOKEN_FILE", file)
    monkeypatch.setattr(joining, "prepared_token", lambda: file.read_text() if file.exists() else "")

    def run(name: str) -> "Outcome":
        place = ("--config", tmp_path / f"{name}.toml", "--state-dir", tmp_path / name)
        return bare("join", *place, "--timeout", "5")

    missing = run("first")
    assert (missing.code, "there is no token" in missing.err) == (2, True)
    token = listening.token()
    file.write_text(token)
    assert run("first").code == 0
    assert not file.exists()
    file.write_text(token)  # systemd must not try again what the issuer refuses
    refused = run("second")
    assert (refused.code, "used already" in refused.err) == (joining.NOT_ADMITTED, True)
    assert file.exists()

    def replaced_once_read() -> str:
        text = file.read_text()
        file.write_text(another)
        return text

    another = listening.token("third")
    monkeypatch.setattr(joining, "prepared_token", replaced_once_read)
    assert run("third").code == 0


# --- seeds and announced addresses ---------------------------------------------------------------
def test_the_seeds_of_the_settings_are_tried_and_the_one_that_worked_comes_first(listening, join, tmp_path):
    dead = free_port()
    (tmp_path / "atoll.toml").write_text(
        f'[site]\nstate_dir = "{tmp_path}/state"\n[discovery]\nseeds = ["localhost:{listening.port}"]\n'
    )
    answer = json.loads(join(listening.token(seeds=(("127.0.0.1", dead),)), "--json").out)
    assert answer["seeds"] == [f"localhost:{listening.port}"], "and no private address, after a name"


def test_another_site_at_an_address_of_the_token_is_passed_over(listening, join, tmp_path, loop_thread):
    stranger = Issuer(cluster_of_site_keys.founded(tmp_path / "stranger"))
    server = loop_thread.run(stranger.start())
    found = join(listening.token(seeds=(("127.0.0.1", stranger.port), ("127.0.0.1", listening.port))))
    loop_thread.run(server.stop())
    assert (found.code, stranger.requests) == (0, 0)


def test_a_slow_address_gets_the_rest_of_its_time_after_the_others(listening, tmp_path, monkeypatch):
    slow, dead = ("127.0.0.1", listening.port), ("127.0.0.1", free_port())
    connect, tried = socket.create_connection, []

    def slowly(place, timeout_s):
        tried.append((place, timeout_s))
        if len(tried) == 1:
            raise TimeoutError
        return connect(place, timeout_s)

    monkeypatch.setattr(join_client, "connect_blocking", slowly)
    token = decode_token(listening.token(seeds=(slow, dead)))
    joining.admit(token, keystore.prepare_join(tmp_path / "identity"), 30.0, ConnectOptions())
    assert tried == [(slow, 5.0), (dead, 5.0), (slow, 25.0)]


def test_announce_is_added_to_an_existing_file_and_may_not_contradict_it(listening, join, tmp_path):
    config, own = tmp_path / "atoll.toml", f'# mine\n[site]\nstate_dir = "{tmp_path}/state"\n'
    config.write_text(f'{own}[listen]\nannounce = ["old.example.org"]\n')
    found = join(listening.token(), "--announce", "paris.example.org:443")
    assert (found.code, "--announce contradicts" in found.err, listening.requests) == (1, True, 0)
    config.write_text(own)
    assert join(listening.token(), "--announce", "paris.example.org:443").code == 0
    assert load(config).listen.announce == ("paris.example.org:443",)
    assert config.read_text().startswith(own)


def at_terminal(monkeypatch: pytest.MonkeyPatch, typed: str) -> None:
    keyboard = io.StringIO(typed)
    keyboard.isatty = lambda: True
    monkeypatch.setattr("sys.stdin", keyboard)
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)


@pytest.mark.parametrize(("typed", "needs_consent"), [("\n\n", True), ("sure\nY\n\n", False)])
def test_the_operator_is_asked_about_upgrades_and_the_answer_is_kept(
    listening, join, tmp_path, monkeypatch, typed, needs_consent
):
    at_terminal(monkeypatch, typed)
    found = join(listening.token())
    assert (found.code, "runs as root" in found.err) == (0, True)
    assert tomllib.loads((tmp_path / "atoll.toml").read_text())["upgrades"] == {"needs_consent": needs_consent}


def test_without_a_terminal_or_flag_nothing_is_allowed(listening, join, tmp_path):
    assert join(listening.token()).code == 0
    settings = load(tmp_path / "atoll.toml")
    assert (settings.upgrades.needs_consent, settings.training.plain_updates) == (True, False)


@pytest.mark.parametrize(("flag", "typed"), [("--allow-upgrades=no", "yes\n"), ("--allow-plain-updates=yes", "no\n")])
def test_only_what_no_flag_has_answered_is_asked(listening, join, tmp_path, monkeypatch, flag, typed):
    at_terminal(monkeypatch, typed)
    assert join(listening.token(), flag).code == 0
    settings = load(tmp_path / "atoll.toml")
    assert (settings.upgrades.needs_consent, settings.training.plain_updates) == (True, True)


def test_an_answer_in_the_file_is_neither_asked_again_nor_overridden(listening, join, tmp_path, monkeypatch):
    config = tmp_path / "atoll.toml"
    config.write_text(f'[site]\nstate_dir = "{tmp_path}/state"\n[upgrades]\nneeds_consent = true\n')
    found = join(listening.token(), "--allow-upgrades", "yes")
    assert (found.code, "--allow-upgrades yes contradicts" in found.err, listening.requests) == (1, True, 0)
    at_terminal(monkeypatch, "yes\n")
    found = join(listening.token())
    assert (found.code, "upgrade" in found.err, load(config).upgrades.needs_consent) == (0, False, True)
