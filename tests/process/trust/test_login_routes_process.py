"""Every route of a real site, with the key of every role and without one."""

import json
import re
import socket
import ssl
import time
from contextlib import closing, suppress

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from daemon_cluster import found, running, scratch, wait_for
from laptop import LOGIN_PORT, takes_logins

from agent.cli.shared.login_client import LoginClient
from agent.cli.shared.login_connection import connect
from agent.daemon.logins.listener import UNKNOWN_MAX
from agent.drivers.system import keystore
from agent.foundation.errors import Refused
from agent.logic.identity.invitations import decode_invitation
from agent.logic.identity.login_handshake import make_proof

pytestmark = pytest.mark.process

LISTS_ROUTES = """
import json, sys
from pathlib import Path
from agent.cli.main import main
from agent.daemon.logins.api_server import LoginApi

original = LoginApi.__init__

def listing(self, routes, *arguments):
    Path(__file__).with_suffix(".json").write_text(json.dumps([f"{route.method} {route.path}" for route in routes]))
    original(self, routes, *arguments)

LoginApi.__init__ = listing
sys.exit(main(sys.argv[1:]))
"""
KEYS = ("viewer", "reviewer", "submitter", "publisher", "admin")
# Written out, so that opening a route takes a decision here too. Every route that is not named must be closed.
OPEN = {
    (*KEYS[1:], "invited"): "GET /1/stamp, POST /1/documents",
    KEYS: """
        GET /1/status, GET /1/members, GET /1/root-certificate, GET /1/documents, GET /1/documents/history,
        GET /1/models, GET /1/route/explain, GET /1/rollouts, GET /1/downloads, GET /1/gpus, GET /1/placement,
        GET /1/model-files, GET /1/applications,
        GET /1/placement/copies, GET /1/usage, GET /1/limits, GET /1/upgrade, GET /1/audit/flows, GET /1/privacy,
        GET /1/backups/fleet, GET /1/datasets, GET /1/datasets/{name}, GET /1/datasets/{name}/copies,
        GET /1/jobs, GET /1/jobs/{job}, GET /1/jobs/{job}/watch, GET /1/reviews, GET /1/reviews/{digest},
        GET /1/streams, GET /1/own-streams, GET /1/counting-sites, GET /1/streams/fleet, GET /1/streams/totals,
        GET /1/streams/latest, GET /1/learning, GET /1/own-learning, POST /1/sites/{name}/{question},
        POST /1/questions/{question}, POST /1/page, POST /1/page/read-only, GET /1/gateway/{path:.+},
        POST /1/gateway/{path:.+}
    """,
    ("reviewer", "admin"): "POST /1/reviews",
    ("reviewer", "submitter", "admin"): "GET /1/code, GET /1/code/{digest}",
    ("submitter", "admin"): """
        POST /1/jobs/draft, GET /1/jobs/{job}/columns, GET /1/jobs/{job}/result/{part}, POST /1/contracts,
        POST /1/statistics, POST /1/jobs/survey
    """,
    ("submitter", "publisher", "admin"): "POST /1/uploads/{digest}, POST /1/upload-room",
    ("publisher", "admin"): """
        GET /1/publishing, POST /1/publishing/plan, GET /1/publishing/reason, POST /1/publishing/check,
        GET /1/publishing/served, GET /1/placement/hosts, GET /1/rollouts/accuracy, GET /1/rollouts/baseline,
        GET /1/stream-model, POST /1/dataset-holders, POST /1/dataset-uploads
    """,
    ("admin",): """
        GET /1/peers, GET /1/doctor, GET /1/trust, GET /1/trust/entries, POST /1/trust/entries, GET /1/people,
        POST /1/tokens, POST /1/tokens/many, GET /1/enrolment, GET /1/applications/tokens, GET /1/applications/sites,
        POST /1/applications/revoke, GET /1/documents/orphans, GET /1/settings/rollouts, GET /1/settings/overview,
        GET /1/holdings, GET /1/dependents, POST /1/moves/plan, GET /1/moves, GET /1/admin-learning,
        GET /1/jobs/{job}/audit
    """,
}
EXPECTED = {route.strip(): set(roles) for roles, routes in OPEN.items() for route in routes.split(",")}
GUARD = re.compile(r"is closed to other machines|^(GET|POST) \S+ is for ")


@pytest.fixture(scope="module")
def cluster():
    keys = {name: Ed25519PrivateKey.generate() for name in (*KEYS[:-1], "expired", "revoked", "unknown")}
    public = {name: key.public_key().public_bytes_raw().hex() for name, key in keys.items()}
    with scratch() as folder, running(hub := found(folder, "hub")):
        (script := folder / "routes.py").write_text(LISTS_ROUTES)
        hub.script = (str(script),)
        takes_logins(hub, f'[page]\nviewers = ["vera={public["viewer"]}"]')
        hub.start().wait_ready()
        hub.cli("publisher", "add", "expired", public["expired"], "--models", "a", "--expires", "1h")
        hub.cli("publisher", "add", "revoked", public["revoked"], "--models", "b")
        hub.cli("publisher", "add", "paula", public["publisher"], "--models", "c")
        hub.cli("submitter", "add", "sam", public["submitter"])
        hub.cli("reviewer", "add", "rita", public["reviewer"])
        invitation = decode_invitation(hub.json("publisher", "add", "ida", "--models", "d")["invitation"])
        keys["invited"] = Ed25519PrivateKey.from_private_bytes(invitation.secret)
        keys["admin"] = keystore.load_admin(hub.identity_dir / "admin.key")
        yield hub, invitation, keys, json.loads(script.with_suffix(".json").read_text())


def request_of(route):
    method, path = route.split(" ")
    return method, re.sub(r"\{[^}]*\}", "x", path), None if method == "GET" else b"not JSON"


def passes_the_guard(client, route):
    with client.exchange(*request_of(route), {}, 60) as response:
        body = response.read()
    assert response.status != 500, (route, body)
    return response.status != 403 or not GUARD.search(json.loads(body)["error"]["why"])


def bare_tls(hub, invitation):
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(cadata=invitation.root)
    connection = context.wrap_socket(socket.create_connection((hub.host, LOGIN_PORT), 60))
    return connection, bytes.fromhex(json.loads(connection.recv(1000))["challenge"])


def read_to_the_end(connection):
    received = b""
    with suppress(ConnectionError, ssl.SSLError):
        while piece := connection.recv(1 << 16):
            received += piece
    return received


def test_each_route_is_open_to_exactly_its_roles(cluster):
    hub, invitation, keys, routes = cluster
    clients = {role: LoginClient(invitation, keys[role]) for role in (*KEYS, "invited")}
    opened = {route: {role for role, client in clients.items() if passes_the_guard(client, route)} for route in routes}
    assert {route: roles for route, roles in opened.items() if roles} == EXPECTED
    assert {"POST /1/stop", "POST /1/code/approve", "GET /1/samples", "GET /1/jobs/{job}/log"} <= opened.keys()
    assert hub.is_ready()


def test_no_route_answers_without_a_key(cluster):
    hub, invitation, _, routes = cluster
    for method, path, _ in map(request_of, routes):
        connection, _ = bare_tls(hub, invitation)
        with connection:
            connection.sendall(f"{method} {path} HTTP/1.1\r\nHost: hub\r\n\r\n".encode())
            assert json.loads(read_to_the_end(connection))["error"]["what"] == "this port takes only logins"


@pytest.mark.parametrize(
    ("name", "ending", "reason"),
    [
        ("expired", ("change", "expired", "--expires", "1s"), "the key of expired expired on"),
        ("revoked", ("remove", "revoked"), "this key of revoked was removed"),
        ("unknown", (), "may not use this cluster"),
    ],
)
def test_no_route_answers_a_key_without_rights_and_its_open_connections_end(cluster, name, ending, reason):
    hub, invitation, keys, routes = cluster
    if ending:
        with closing(connect(invitation.sites[0], invitation.root, keys[name], "api")[0]) as earlier:
            earlier.sendall(b"POST /1/documents HTTP/1.1\r\nHost: hub\r\nContent-Length: 100\r\n\r\n")
            hub.cli("publisher", *ending)
            earlier.settimeout(60)
            assert read_to_the_end(earlier) == b""
    client = LoginClient(invitation, keys[name])
    for route in routes:
        with pytest.raises(Refused, match=reason):
            passes_the_guard(client, route)


def test_a_proof_holds_only_for_its_connection_and_site(cluster):
    hub, invitation, keys, _ = cluster
    first, earlier = bare_tls(hub, invitation)
    first.close()
    for site, is_replayed in ((invitation.sites[0].site, True), (bytes(32), False)):
        connection, challenge = bare_tls(hub, invitation)
        with connection:
            connection.sendall(make_proof(keys["admin"], site, earlier if is_replayed else challenge, "api"))
            assert b"not signed by its key" in read_to_the_end(connection)


def test_a_stranger_cannot_send_a_body(cluster):
    connection, _ = bare_tls(*cluster[:2])
    with connection, pytest.raises((ConnectionError, ssl.SSLError)):
        connection.sendall(bytes(64 << 20))


def test_silent_strangers_are_limited_and_keep_nobody_out(cluster):
    hub, invitation, keys, _ = cluster
    silent = [bare_tls(hub, invitation)[0] for _ in range(UNKNOWN_MAX + 1)]
    try:
        silent[0].settimeout(1)
        assert read_to_the_end(silent[0]) == b""
        assert LoginClient(invitation, keys["viewer"]).get("/1/status")["name"] == "hub"
    finally:
        for connection in silent:
            connection.close()


def test_attempts_are_limited_in_rate_and_in_the_log(cluster):
    hub, invitation, keys, _ = cluster
    logged, began = hub.log().count("was refused"), time.monotonic()
    for _ in range(200):
        with pytest.raises(Refused):
            connect(invitation.sites[0], invitation.root, keys["unknown"], "api")
    took_s = time.monotonic() - began
    assert took_s > (200 - 100) / 50 - 0.1, "100 at once, then 50 a second"
    assert hub.log().count("was refused") - logged <= 11 + took_s / 10


def test_only_admins_read_documents_with_the_hashes_of_tokens(cluster):
    hub, invitation, keys, _ = cluster
    hub.cli("app", "token", "create", "shop", "--fleet", "--scope", "read")
    publisher, admin = (LoginClient(invitation, keys[role]) for role in ("publisher", "admin"))
    wait_for(lambda: "scope" in {row["kind"] for row in admin.get("/1/documents")["documents"]})
    assert "scope" not in {row["kind"] for row in publisher.get("/1/documents")["documents"]}
    with pytest.raises(Refused, match="only admins"):
        publisher.get("/1/documents/history", kind="scope", name="shop")
