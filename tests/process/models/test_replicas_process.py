"""Four real sites and models with two replicas: when one holder dies, another site replaces it."""

import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from daemon_cluster import ROOT, Daemon, that_met, wait_for
from serving_site import MAGIKA

from tests.unit.workers.small_decoder import language_folder

pytestmark = [pytest.mark.process, pytest.mark.timeout(150)]


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Daemon]]:
    with that_met(dict.fromkeys(("berlin", "munich", "hamburg", "bremen"), "DE")) as sites:
        yield sites


def serving(sites: list[Daemon], model: str = "magika") -> set[str]:
    """Names of the sites that serve the model themselves."""
    found = set()
    for site in sites:
        rows = [row for row in site.get("/1/status")["models"] if row["name"] == model]
        found |= {site.name for row in rows if row["state"] == "ready"}
    return found


def known_to_serve(site: Daemon, model: str) -> set[str]:
    """Names of the sites that serve the model, as one of them knows it."""
    rows = [row for row in site.get("/1/models")["models"] if row["name"] == model]
    return {place["name"] for row in rows for place in row["sites"] if place["state"] == "ready"}


def test_two_of_four_sites_serve_and_one_that_dies_is_replaced(sites: list[Daemon]) -> None:
    berlin = sites[0]
    done = berlin.cli("model", "push", str(MAGIKA), "--name", "magika", "--version", "1", "--replicas", "2")
    assert "for 2 of the allowed sites" in done.stdout
    wait_for(lambda: len(serving(sites)) == 2, 20, "two serve", sites)
    holders = serving(sites)
    told = berlin.cli("model", "list").stdout
    assert all(name in told for name in holders)
    lost = next(site for site in sites if site.name in holders - {"berlin"})
    lost.kill()
    left = [site for site in sites if site is not lost]
    wait_for(lambda: len(serving(left)) == 2, 40, "two serve again", left)
    assert holders - {lost.name} < serving(left)


def test_what_cannot_be_had_is_said(sites: list[Daemon]) -> None:
    berlin = sites[0]
    done = berlin.cli(
        "model",
        "push",
        str(MAGIKA),
        "--name",
        "greedy",
        "--version",
        "1",
        "--replicas",
        "2",
        "--gpu",
        "--timeout",
        "2s",
        ok=False,
    )
    assert done.returncode == 1
    assert "greedy:1 is not ready everywhere" in done.stderr
    alive = [site for site in sites if site.process is not None]

    def reasons() -> set[str]:
        rows = [row for site in alive for row in site.get("/1/status")["models"]]
        return {row["reason"] for row in rows if row["name"] == "greedy"}

    told = "it asks for a gpu, and this site has none"
    wait_for(lambda: told in reasons(), 10, told, alive)


def test_a_chat_goes_on_when_the_site_that_answered_is_killed(sites: list[Daemon], tmp_path: Path) -> None:
    """Last of this module: it leaves two sites."""
    alive = [site for site in sites if site.process is not None]
    folder = language_folder(tmp_path / "smol")
    alive[0].cli("model", "push", str(folder), "--name", "smol", "--version", "1", "--replicas", "2")
    wait_for(lambda: len(serving(alive, "smol")) == 2, 20, "two serve", alive)
    holders = serving(alive, "smol")
    here = next(site for site in alive if site.name not in holders)
    wait_for(lambda: known_to_serve(here, "smol") == holders, 20, "the third knows both", alive)
    with subprocess.Popen(
        [sys.executable, ROOT / "examples/chat.py", "smol", f"http://{here.http}/v1"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        bufsize=0,
    ) as client:
        assert client.stdin
        assert client.stdout
        answered = []
        for question in (b"Who are you?\n", b"Are you still there?\n"):
            client.stdin.write(question)
            told = b""
            while not told.endswith(b"\n> "):  # the next question may come
                told += client.stdout.read(1) or pytest.fail(f"it has ended: {told!r}")
            name, _, text = told.decode("utf-8", "replace").lstrip("> ").partition(" says: ")
            assert len(text) > len("\n> ")
            answered.append(name)
            if len(answered) == 1:
                next(site for site in alive if site.name == name).crash()
        client.stdin.write(b"\n")
    assert client.returncode == 0
    assert set(answered) == holders
