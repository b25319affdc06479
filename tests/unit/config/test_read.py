from pathlib import Path

import pytest

from agent.config.read import load, parse
from agent.config.settings import SiteSettings
from agent.foundation.errors import ConfigError


def refusal(text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        parse(text, "atoll.toml")
    return str(caught.value)


def test_an_empty_file_is_the_defaults() -> None:
    assert parse("") == SiteSettings()


def test_values_are_read_with_their_types() -> None:
    settings = parse(
        """
        [site]
        name = "berlin-1"
        state_dir = "/srv/atoll"
        [listen]
        mesh_host = "127.0.0.2"
        http_port = 8100
        [discovery]
        mdns = false
        seeds = ["192.0.2.1:7411", "[2001:db8::1]:7411", "seed.example:7500"]
        [serving]
        queue_max_s = 2
        [datasets.mnist]
        path = "/srv/mnist"
        jobs = ["digits"]
        """
    )
    assert settings.site.name == "berlin-1"
    assert settings.identity_dir == Path("/srv/atoll/identity")
    assert settings.admin_socket == Path("/srv/atoll/run/agent.sock")
    assert (settings.listen.http_port, settings.listen.mesh_host) == (8100, "127.0.0.2")
    assert settings.seeds == (("192.0.2.1", 7411), ("2001:db8::1", 7411), ("seed.example", 7500))
    assert settings.serving.queue_max_s == 2.0
    assert settings.datasets["mnist"].jobs == ("digits",)


def test_the_packaged_state_folder_keeps_its_socket_in_run() -> None:
    assert parse("").admin_socket == Path("/run/atoll/agent.sock")


def test_all_problems_are_told_at_once_each_with_its_line() -> None:
    told = refusal('[site]\nnme = "x"\n\n[listen]\nhttp_port = "a"\nmesh_port = 70000\n[servng]\nslots = 1\n')
    assert "4 problems" in told
    assert "line 2: unknown key 'site.nme'; did you mean 'name'?" in told
    assert "line 5: listen.http_port is the text 'a'; it must be a whole number" in told
    assert "line 6: listen.mesh_port is 70000; it must be from 1 to 65535" in told
    assert "line 7: unknown section 'servng'; did you mean 'serving'?" in told


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("site = 3", "site is a section"),
        ("[site]\nname = 'Berlin'", "lower-case"),
        ("[site]\nname = '../etc'", "lower-case"),
        ("[site]\nstate_dir = 'var'", "absolute"),
        ("[site]\nstate_dir = '/var/../etc'", "without '..'"),
        ("[site]\nstate_dir = ''", "is not a path"),
        ("[discovery]\nmdns = 1", "true or false"),
        ("[discovery]\nseeds = 'a:1'", "must be a list"),
        ("[discovery]\nseeds = ['ok:1', 'nope']", "element 2"),
        ("[listen]\nhttp_port = true", "whole number"),
        ("[listen]\nhttp_port = 8000.0", "whole number"),
        ("[listen]\nhttp_key = '/k.pem'", "http_key needs listen.http_certificate"),
        ("[listen]\nhttp_certificate = '/c.pem'", "http_certificate needs listen.http_key"),
        ("[listen]\nhttp_host = '127.0.0'", "IP address"),
        ("[listen]\nmesh_host = '0.0.0.0'", "cannot be announced"),
        ("[listen]\nmesh_host = '::0'", "cannot be announced"),
        ("[listen]\nannounce = ['0.0.0.0:443']", "other sites cannot connect"),
        ("[listen]\nannounce = ['https://hub.example.org']", "such as hub.example.org"),
        ("[listen]\nannounce = ['hub']\n[network]\ninbound = false", "remove one of the two"),
        ("[listen]\ndata_port = 7411", "give each its own"),
        ("[listen]\nhttp_port = 7412", "a mesh port"),
        ("[serving]\nqueue_max_s = nan", "must be from 0 to 60"),
        ("[membership]\nlink = 'moon'", "'lan' or 'wan'"),
        ("[datasets.mnist]\njobs = []", "has no path"),
        ("[datasets.MNIST]\npath = '/x'", "datasets: the name is 'MNIST'"),
        ("[datasets]\nmnist = '/x'", "write [datasets.mnist]"),
        ("[upstreams.big]\nurl = 'ollama:11434'", "it must be the address of a server"),
        ("[upstreams.big]\nurl = 'http://me:secret@127.0.0.1/v1'", "has a user or password"),
        ("[upstreams.big]\nurl = 'http://127.0.0.1/v1?key=a'", "it must be the address of a server"),
        ("[upstreams.big]\nurl = 'http://a'\nmore_urls = ['http://me:secret@b']", "element 1 has a user or password"),
        ("[upstreams.big]\nrequests = 2", "has no url"),
        ("[hardware]\nprofile = 1979-05-27", "a date or time"),
        ("[site", "not valid TOML"),
        ("[site]\nname = 'a'\nname = 'b'", "not valid TOML"),
    ],
)
def test_a_wrong_file_is_refused_with_what_to_write(text: str, expected: str) -> None:
    assert expected in refusal(text)


def test_the_same_port_on_another_address_is_no_conflict() -> None:
    settings = parse("[listen]\nhttp_host='127.0.0.1'\nhttp_port=7411\nmesh_host='127.0.0.2'")
    assert settings.listen.http_port == 7411


def test_a_socket_path_longer_than_linux_takes_is_refused() -> None:
    told = refusal(f"[site]\nstate_dir = '/{'d' * 100}'")
    assert "line 2: the admin socket" in told
    assert "runtime_dir" in told


def test_a_thousand_problems_are_cut_short() -> None:
    told = refusal("".join(f"wrong{number} = 1\n" for number in range(1000)))
    assert "1000 problems" in told
    assert "... and 950 more" in told


def test_a_missing_file_says_how_to_make_one(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="atoll init"):
        load(tmp_path / "atoll.toml")


def test_a_folder_a_long_file_and_latin_1_are_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="cannot be read"):
        load(tmp_path)
    file = tmp_path / "atoll.toml"
    file.write_bytes(b"#" * ((1 << 20) + 1))
    with pytest.raises(ConfigError, match="too long"):
        load(file)
    file.write_bytes(b"[site]\n# M\xfcnchen\n")
    with pytest.raises(ConfigError, match="line 2 has a character that cannot be read"):
        load(file)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_file_that_windows_has_saved_is_read(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "atoll.toml"
    file.write_bytes('[site]\r\nname = "köln-1 "\r\n'.replace("ö", "oe").encode(encoding))
    assert load(file).site.name == "koeln-1"


def test_blanks_around_names_and_addresses_are_no_part_of_them() -> None:
    settings = parse('[listen]\nmesh_host = " 10.0.0.7"\n[discovery]\nseeds = ["a:7411 ", "b:1"]')
    assert settings.listen.mesh_host == "10.0.0.7"
    assert settings.seeds == (("a", 7411), ("b", 1))


def test_what_a_word_processor_makes_of_quotes_is_named() -> None:
    told = refusal("[site]\nname = “tower”\n")
    assert "line 2 has curly quotes: write straight ones" in told


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ('mail_to = ["ops@example.com"]', "alerts.mail_to needs alerts.mail_server"),
        ('mail_to = ["Ops <ops@example.com>"]', "must be an e-mail address"),
        ('webhook = "https://u:p@chat.example.com/x"', "has a user or password"),
        ('receivers.a = {format = "slack", url = "https://a.example/x"}', "is a secret"),
        ('receivers.a = {format = "teams"}', "alerts.receivers.a needs url_file or url_variable"),
        ('receivers.a = {format = "discord", url_file = "/a", key_file = "/b"}', "takes no key"),
        ('receivers.a = {format = "pagerduty"}', "needs the integration key"),
        ('receivers.a = {format = "alertmanager"}', "needs url, url_file or url_variable"),
        ('receivers.a = {url_file = "/a", url_variable = "A"}', "keep one"),
        ('receivers.a = {url_file = "/a", user = "me"}', "only the format alertmanager"),
        ('webhook = "ftp://chat.example.com/x"', "must be an address such as"),
        (
            (
                'mail_to = ["a@b.c"]\nmail_server = "b.c:25"\nmail_tls = "none"\nmail_user = "a"\n'
                'mail_password_file = "/x"'
            ),
            "sent unencrypted",
        ),
    ],
)
def test_alerts_need_a_way_that_is_safe(keys: str, expected: str) -> None:
    assert expected in refusal(f"[alerts]\n{keys}\n")


@pytest.mark.parametrize(
    ("server", "expected"),
    [("b.c:465", "tls"), ("b.c:587", "starttls"), ("127.0.0.1:25", "none"), ("[::1]:465", "tls")],
)
def test_mails_are_encrypted_unless_the_server_is_here(server: str, expected: str) -> None:
    alerts = parse(f'[alerts]\nmail_to = ["a@b.c"]\nmail_server = "{server}"').alerts
    assert alerts.mail_security == expected


@pytest.mark.parametrize(
    ("entries", "needed", "said"),
    [
        (["alice"], 1, "is not NAME=PUBLIC"),
        ([f"alice={'a' * 63}"], 1, "is not NAME=PUBLIC"),
        ([f"alice={'a' * 64}", f"bob={'A' * 64}"], 2, "has a name or a key twice"),
        ([f"alice={'a' * 64}", f"alice={'b' * 64}"], 2, "has a name or a key twice"),
        ([f"alice={'a' * 64}"], 2, "names only 1"),
    ],
)
def test_one_reviewer_cannot_count_twice(entries: list[str], needed: int, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        parse(f"[review]\nreviewers = {entries}\nneeded = {needed}")


@pytest.mark.parametrize(
    ("keys", "told"),
    [
        ('command = ["srun"]', "lacks folder"),
        ('command = ["./run"]\nfolder = "/shared"', "a name on PATH or an absolute path"),
        ('command = ["srun", "-n", "4"]\nfolder = "/shared"\nprocesses = 4', "lacks {processes}"),
        ('command = ["srun"]\nfolder = "/var/lib"', "overlaps /var/lib/atoll"),
    ],
)
def test_a_launcher_that_cannot_work_or_would_share_the_keys_is_refused(keys: str, told: str) -> None:
    assert told in refusal(f"[training.launcher]\n{keys}")
