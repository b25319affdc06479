"""Applications with entries, in a real fleet: a hub with the models, a tower abroad, and a shop that runs 0.4."""

import http.client
import json
from contextlib import closing

import numpy as np
import pytest
import tritonclient.grpc as triton
from daemon_cluster import that_met, wait_for
from released_sites import RELEASE_0_4, released_program

from agent.client import Client
from tests.llama_cpp_programs import program
from tests.unit.drivers.small_model_server import SmallModelServer
from tests.unit.workers.tiny_gguf_models import generator

pytestmark = [pytest.mark.process, pytest.mark.timeout(600)]
MESSAGES = [{"role": "user", "content": "one two"}]
CALLER = """
def answer(text: str, models) -> str:
    return models["chat"](messages=[{"role": "user", "content": text}])["choices"][0]["message"]["content"]
"""


@pytest.fixture(scope="module")
def server():
    with SmallModelServer("m") as found:
        yield found


@pytest.fixture(scope="module")
def sites(server):
    def settings(site):
        if site.name == "hub":
            llama = f'[serving]\nthreads = 1\n[serving.llama_server]\nprogram = "{program()}"'
            site.configure(f'{llama}\n[upstreams.gpu]\nurl = "{server.url}"\nshared_cache = true')
        elif site.name == "tower":
            site.configure('[serving.code]\nallowed = "signers"\nprocesses = 1')
        else:
            site.program = released_program(site.folder / "released", RELEASE_0_4)

    with that_met({"hub": "DE", "tower": "FR", "shop": "DE"}, settings) as every:
        every[0].cli("model", "push", "m", "--upstream", "gpu", "--name", "chat")
        for site in every:
            expect(site, None, 200)
        yield every


def post(site, token, path="/v1/chat/completions", body=None, headers=()):
    headers = {"Content-Type": "application/json", **dict(headers)}
    if token:
        headers["Authorization"] = f"Bearer {token['token']}"
    with closing(http.client.HTTPConnection(site.host, 8000, timeout=120)) as connection:
        connection.request("POST", path, json.dumps(body or {"model": "chat", "messages": MESSAGES}), headers)
        response = connection.getresponse()
        return response.status, response.read().decode()


def expect(site, token, status, text="", **request):
    """Wait until the site answers so, and return the answer."""

    def ask():
        found = post(site, token, **request)
        assert found[0] == status, found
        assert text in found[1], found
        return found[1]

    return wait_for(ask, 60, of=[site])


def apply(hub, text, *options, ok=True):
    (hub.folder / "applications.toml").write_text(text)
    return hub.cli("apply", str(hub.folder / "applications.toml"), "--yes", *options, ok=ok)


def create_token(hub, name, *options):
    return json.loads(hub.cli("app", "token", "create", name, "--fleet", "--json", *options).stdout)


@pytest.fixture(scope="module")
def tokens(sites):
    hub, tower, _ = sites
    apply(hub, "[application.acme]\n[application.bolt]\nshare = 3")
    found = [create_token(hub, name) for name in ("acme", "bolt")]
    for token in found:
        expect(tower, token, 200)
    return found


def test_an_entry_binds_all_tokens_of_its_name_through_its_whole_life(sites):
    hub, tower, shop = sites
    entry = 'name = "customers"\n[application.voice]\n'
    earlier = create_token(hub, "voice", "--scope", "infer:*")
    expect(shop, earlier, 200)
    assert "would not hold at shop" in apply(hub, entry + 'models = ["ch*"]', ok=False).stderr

    apply(hub, entry)
    first = create_token(hub, "voice")
    second = create_token(hub, "voice")
    for token in (earlier, first, second):
        expect(tower, token, 200)
    for token in (earlier, first):
        hub.cli("app", "token", "revoke", "voice", "--id", token["id"])
        expect(tower, token, 401)
        assert post(tower, second)[0] == 200
    expect(shop, earlier, 401)
    assert post(shop, second)[0] == 401, "it could not enforce the entry"

    assert "matches no published model" in apply(hub, entry + 'models = ["chta"]').stderr
    expect(tower, second, 403, "may not use the model 'chat'")
    own = json.loads(tower.cli("app", "token", "create", "voice", "--scope", "infer:*", "--json").stdout)
    assert post(tower, own)[0] == 403
    assert "no site is in EU" in apply(hub, entry + 'residency = ["EU"]').stderr
    assert "could mean none or all" in apply(hub, entry + "residency = []", ok=False).stderr
    assert "no site is in" not in apply(hub, entry + 'models = ["ch*"]\nresidency = ["DE"]').stderr
    expect(tower, second, 200)
    apply(hub, entry + 'residency = ["FR"]')
    for site in (hub, tower):
        expect(site, second, 403, "application.voice", headers={"Atoll-Residency": "DE,FR"})
    hub.cli("rollback", "application", "voice")
    expect(tower, second, 200)
    assert post(tower, first)[0] == 401

    (hub.folder / "export.toml").write_text(hub.cli("get").stdout)
    assert hub.cli("diff", str(hub.folder / "export.toml")).stdout == ""
    row = {"name": "voice", "state": "active", "tokens": 1, "entry": {"models": ["ch*"], "residency": ["DE"]}}
    assert row in Client(hub.config).run("app list")["applications"]

    apply(hub, entry)
    apply(hub, 'name = "customers"', "--prune")
    for token in (second, own):
        expect(tower, token, 401)
    assert "suspended" in tower.cli("app", "token", "list").stdout
    assert {"name": "voice", "state": "suspended", "tokens": 1, "entry": {}} in hub.json("app", "list")["applications"]
    assert "valid again" in apply(hub, entry).stderr
    expect(tower, second, 200)
    hub.cli("app", "remove", "voice")
    assert "withdrawn" in hub.cli("app", "list").stdout
    assert "was removed" in hub.cli("app", "token", "create", "voice", "--fleet", ok=False).stderr
    apply(hub, entry)
    expect(tower, create_token(hub, "voice"), 200)
    expect(tower, second, 401)
    assert "applications apart: shop" in json.dumps(hub.get("/1/doctor"))


def test_a_model_server_gets_one_salt_for_each_application_by_every_way(sites, server, tokens, tmp_path):
    hub, tower, shop = sites
    acme, bolt = tokens

    def find_salt(site, token, **request):
        server.asked.clear()
        expect(site, token, 200, **request)
        return server.asked[-1][2].get("cache_salt")

    salt = find_salt(hub, acme)
    assert find_salt(tower, acme) == salt
    assert find_salt(tower, create_token(hub, "acme")) == salt
    claims = {"Atoll-Application": "acme", "Atoll-Tenant": "acme", "Atoll-Hops": "1"}
    others = [find_salt(site, None, headers=claims) for site in (hub, tower, shop)]
    others.append(find_salt(tower, bolt, headers=claims))
    assert len({None, salt, *others}) == 6

    (tmp_path / "serve.py").write_text(CALLER)
    hub.cli("model", "push", str(tmp_path), "--name", "caller", "--sites", "tower", "--no-check")
    assert find_salt(hub, acme, path="/v2/models/caller/ask", body={"text": "a"}) == salt

    server.asked.clear()
    text = triton.InferInput("text", [1], "BYTES").set_data_from_numpy(np.array([b"a"], object))
    with triton.InferenceServerClient(f"{tower.host}:8001") as client:
        client.infer("caller", [text], headers={"authorization": f"Bearer {acme['token']}"})
    assert server.asked[-1][2]["cache_salt"] == salt


def test_llama_server_reuses_a_prompt_only_for_its_application(sites, tokens, tmp_path):
    hub, tower, _ = sites
    acme, bolt = tokens
    hub.cli("model", "push", str(generator(tmp_path / "tiny.gguf", "llama")), "--name", "tiny", "--sites", "hub")

    def count_cached(site, token, prompt="forty euros for a crate of pears", **more):
        body = {"model": "tiny", "prompt": prompt, "max_tokens": 2, **more}
        return json.loads(expect(site, token, 200, path="/v1/completions", body=body))["timings"]["cache_n"]

    assert count_cached(tower, acme) == 0
    assert count_cached(tower, bolt, id_slot=0, cache_prompt=True) == 0
    assert count_cached(hub, acme) > 10
    assert count_cached(tower, bolt) > 10
    count_cached(hub, acme, "ten euros for a box of plums", n=4)
    assert count_cached(hub, bolt, "ten euros for a box of plums") == 0
