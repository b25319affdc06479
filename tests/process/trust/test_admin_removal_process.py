"""Admins leave or lose their keys, and real sites go on as before. The tests build on each other."""

import http.client
import re

import pytest
from daemon_cluster import admit, running, that_met, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(240)]

POLICY = '[policy.german]\nanswer_in = ["DE"]\norigins = ["DE"]\n'
SETTINGS = """
[settings.all.listen]
http_tokens = "always"
[settings.all.rollout]
is_paused = true
"""


def leave_tokens_to_the_cluster(site):
    site.config.write_text(site.config.read_text().replace('http_tokens = "never"', ""))
    return site


@pytest.fixture(scope="module")
def sites():
    with that_met({"berlin": "DE", "paris": "FR"}, leave_tokens_to_the_cluster) as found:
        yield found


def root(berlin):
    return "--passphrase-file", str(berlin.folder / "passphrase")


def new_admin(berlin, name):
    made = berlin.json("admin", "key", "--out", str(berlin.folder / f"{name}.key"))
    berlin.cli("admin", "add", made["public"], *root(berlin))
    return made["admin"], ("--admin-key", made["file"])


def apply(site, text, *key):
    (site.folder / "catalog.toml").write_text(text)
    site.cli("apply", str(site.folder / "catalog.toml"), "--yes", *key)


def new_token(site, name, *key):
    return site.json("app", "token", "create", name, "--scope", "read", "--fleet", *key)["token"]


def status(site, token=""):
    connection = http.client.HTTPConnection(site.host, 8000, timeout=60)
    try:
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        connection.request("GET", "/v2/models/stats", headers=headers)
        return connection.getresponse().status
    finally:
        connection.close()


def bodies(site):
    return {
        (document["kind"], document["name"]): document["body"] for document in site.get("/1/documents")["documents"]
    }


def authors(site):
    rows = site.get("/1/documents")["documents"]
    return {row["author"] for row in rows if row["kind"] != "review"}


def restart(site):
    site.stop()
    site.start().wait_ready()


def problems(site):
    return " ".join(check["evidence"] for check in site.get("/1/doctor")["checks"] if not check["ok"])


def test_nothing_changes_when_an_admin_leaves_while_a_site_is_off(sites):
    berlin, paris = sites
    leaked = new_token(berlin, "leaked")
    wait_for(lambda: status(paris, leaked) == 200, 20, "the token", sites)
    paris.stop()
    bob, as_bob = new_admin(berlin, "bob")
    till = new_token(berlin, "till", *as_bob)
    berlin.cli("app", "token", "revoke", "leaked", "--fleet", *as_bob)
    berlin.cli(
        "submitter",
        "add",
        "anna",
        berlin.json("admin", "key", "--out", str(berlin.folder / "anna.key"))["public"],
        *as_bob,
    )
    apply(berlin, POLICY + SETTINGS, *as_bob)
    wait_for(lambda: status(berlin) == 401, 10, "tokens are demanded, though the rollout is paused", sites)
    before = bodies(berlin)
    assert "policy     german" in berlin.cli("admin", "remove", bob, "--dry-run").stdout
    done = berlin.cli("admin", "remove", bob, *root(berlin))
    assert "paris cannot be reached" in done.stderr
    assert "secrets of token till" in done.stderr
    restart(berlin)
    paris.start().wait_ready()
    rome = leave_tokens_to_the_cluster(admit(berlin, "rome", "IT"))
    with running(rome):
        rome.start().wait_ready()
        for site in (berlin, paris, rome):
            wait_for(lambda site=site: bodies(site) == before, 20, "the catalog", [site])
            answers = lambda site=site: [status(site, token) for token in (till, leaked, "")]  # noqa: E731
            wait_for(lambda answers=answers: answers() == [200, 401, 401], 20, "the tokens", [site])
            assert "removed" not in problems(site)
    berlin.cli("site", "revoke", "rome")


def test_a_review_takes_back_what_a_thief_has_signed(sites):
    berlin, paris = sites
    carol, as_carol = new_admin(berlin, "carol")
    own, stolen = (new_token(berlin, name, *as_carol) for name in ("own", "stolen"))
    policy = bodies(berlin)["policy", "german"]
    apply(berlin, POLICY.replace('answer_in = ["DE"]', 'answer_in = ["DE", "FR"]'), *as_carol)
    file = berlin.folder / "review.txt"
    removal = ("admin", "remove", carol, "--review", str(file), *root(berlin))
    assert "nothing is changed yet" in berlin.cli(*removal, ok=False).stderr
    assert "answer_in: [DE] -> [DE, FR]" in file.read_text()
    (other,) = set(berlin.json("trust")["admins"]) - {carol}
    mistaken = berlin.cli("admin", "remove", other, *removal[3:], ok=False)
    assert "for this key" in mistaken.stderr, "the list would drop all that the other has signed"
    later = new_token(berlin, "later", *as_carol)
    file.write_text(re.sub(r"keep(?=.*(token stolen|policy german))", "drop", file.read_text()))
    actions = {document["name"]: document["action"] for document in berlin.json(*removal)["documents"]}
    assert actions == {"own": "kept", "stolen": "withdrawn", "later": "withdrawn", "german": "rolled back"}
    wait_for(lambda: bodies(paris) == bodies(berlin), 20, "the catalog", sites)
    wait_for(
        lambda: [status(paris, token) for token in (own, stolen, later)] == [200, 401, 401], 20, "the tokens", sites
    )
    assert bodies(paris)["policy", "german"] == policy


def test_code_keeps_the_signatures_of_people_who_leave(sites):
    berlin, paris = sites
    admin, as_admin = new_admin(berlin, "gina")
    hans = berlin.json("admin", "key", "--out", str(berlin.folder / "hans.key"))
    berlin.cli("reviewer", "add", "hans", hans["public"], *as_admin)
    (code := berlin.folder / "serve.py").write_text("def answer(text: str) -> str:\n    return text\n")
    pushed = ("model", "push", str(code), "--name", "echo", "--sites", "berlin", "--no-check")
    pushed += ("--residency", "DE")  # or paris would keep a spare copy
    digest = berlin.json(*pushed, *as_admin)["digest"]
    for key in (hans["file"], as_admin[1]):
        berlin.cli("code", "approve", digest, "--fleet", "--key", key)

    def signers(site):
        return {review["key"] for row in site.get("/1/code")["code"] for review in row["reviews"]}

    berlin.cli("admin", "remove", admin, *root(berlin))
    berlin.cli("reviewer", "remove", "hans", "--keep-signatures")
    restart(paris)
    wait_for(lambda: signers(paris) == signers(berlin) == {admin, hans["admin"]}, 20, "the signatures", sites)
    assert "signed the code of model echo:1" in berlin.cli("reviewer", "remove", "hans").stderr
    assert signers(berlin) == {admin}


def test_a_site_that_closes_names_what_only_it_has(sites):
    berlin, paris = sites
    wait_for(lambda: "paris" in berlin.alive() and "berlin" in paris.alive(), 20, "met", sites)
    assert not any(paris.get("/1/dependents").values())
    asked = lambda: paris.get("/1/dependents", site=berlin.get("/1/status")["site"])  # noqa: E731
    wait_for(lambda: asked()["only_served"] == ["echo:1"], 20, "the model", sites)
    assert asked()["only_copies"] == ["echo:1"]
    warned = berlin.cli("leave").stderr
    assert "has the files of echo:1" in warned
    assert "only issuer" in warned
    berlin.process.wait(30)
    restart(berlin)
    wait_for(lambda: "paris" in berlin.alive() and "berlin" in paris.alive(), 20, "met", sites)


def test_documents_that_were_lost_with_an_admin_are_named_and_adopted(sites):
    berlin, paris = sites
    dave, as_dave = new_admin(berlin, "dave")
    token, entry = new_token(berlin, "door", *as_dave), str(berlin.folder / "entry")
    wait_for(lambda: status(paris, token) == 200, 20, "the token", sites)
    berlin.cli("admin", "remove", dave, "--out", entry, *root(berlin))
    assert "take over token door" in paris.cli("trust", "import", entry).stderr
    wait_for(lambda: "token door" in problems(berlin), 20, "the doctor's warning", sites)
    restart(berlin)
    assert "token door: signed by a removed key, and no longer in force" in problems(berlin)
    assert "--yes" in berlin.cli("admin", "adopt", ok=False).stderr
    berlin.cli("admin", "adopt", "--yes")
    wait_for(lambda: status(berlin, token) == 200, 20, "the token", sites)
    wait_for(lambda: "door" not in problems(berlin) + problems(paris), 20, "the doctor", sites)


def test_the_root_takes_over_from_the_last_admin_and_the_next_from_the_root(sites):
    berlin, paris = sites
    before, (last,) = bodies(berlin), berlin.json("trust")["admins"]
    assert "root key signs" in berlin.cli("admin", "remove", last, "--yes", *root(berlin)).stderr
    restart(paris)
    roots = authors(berlin)
    wait_for(lambda: authors(paris) == roots, 20, "the root's", sites)
    assert bodies(paris) == before
    assert status(paris) == 401
    erin, as_erin = new_admin(berlin, "erin")
    berlin.cli("admin", "adopt", "--yes", *as_erin)
    assert authors(berlin) == {erin}


def test_an_import_takes_over_with_the_key_of_another_admin(sites):
    berlin, _ = sites
    before, (erin,), entry = (bodies(berlin), berlin.json("trust")["admins"], str(berlin.folder / "entry"))
    frank, as_frank = new_admin(berlin, "frank")
    berlin.cli("admin", "remove", erin, "--out", entry, *root(berlin))
    berlin.cli("trust", "import", entry, *as_frank)
    assert bodies(berlin) == before
    assert authors(berlin) == {frank}


def test_a_site_that_is_restored_from_before_a_removal_has_what_the_admin_signed(sites):
    berlin, paris = sites
    ida, as_ida = new_admin(berlin, "ida")
    kept, leaked = (new_token(berlin, name, *as_ida) for name in ("scanner", "printer"))
    wait_for(lambda: status(paris, kept) == status(paris, leaked) == 200, 20, "the tokens", sites)
    (secret := paris.folder / "secret").write_text("battery staple\n")
    backup = str(paris.folder / "backup"), "--passphrase-file", str(secret)
    paris.cli("backup", *backup)
    berlin.cli("app", "token", "revoke", "printer", "--fleet", *as_ida)
    before = bodies(berlin)
    berlin.cli("admin", "remove", ida, *root(berlin))
    paris.stop()
    paris.cli("restore", *backup, "--replace")
    for _ in range(2):  # the second start has only what the site has stored since
        paris.start().wait_ready()
        wait_for(lambda: bodies(paris) == before, 20, "the catalog", sites)
        wait_for(lambda: [status(paris, token) for token in (kept, leaked)] == [200, 401], 20, "the tokens", sites)
        assert ida not in authors(paris)
        paris.stop()
    assert bodies(berlin) == before
