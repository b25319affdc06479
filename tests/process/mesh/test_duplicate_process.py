"""A state folder that was copied: two real processes with one key, and what each site says of it."""

import shutil
from functools import partial

import pytest
from daemon_cluster import Daemon, running, that_met, wait_for

from agent.drivers.system.machine_file import LastMachine, write_last_machine

pytestmark = [pytest.mark.process, pytest.mark.timeout(400)]


def told(site: Daemon) -> str:
    """Reason that status gives for a duplicate identity; empty unless the doctor reports it, too."""
    status = "; ".join(site.get("/1/status")["reasons"])
    checks = {row["check"]: row for row in site.get("/1/doctor")["checks"]}
    doctor = checks["identity"]
    if "duplicate identity" in status and not doctor["ok"] and "duplicate" in doctor["evidence"]:
        return status
    return ""


def copied(original: Daemon, name: str = "copy") -> Daemon:
    """Another machine with the same state folder: the database as it is on disk just now."""
    copy = Daemon(original.folder.parent, f"{original.name}-{name}")
    shutil.copytree(original.state_dir, copy.state_dir)
    return copy


def on_other_machine(site: Daemon) -> Daemon:
    """All sites of this test share one machine, so the folder is told that it comes from another."""
    write_last_machine(site.state_dir / "machine", LastMachine(("02:00:00:00:00:01",)))
    return site


def votes(site: Daemon) -> bool:
    return all(row["ok"] for row in site.get("/1/doctor")["checks"] if row["check"] == "voting")


def waiting_copy(hub: Daemon, copy: Daemon) -> str:
    (row,) = wait_for(lambda: hub.admin.post("/1/sites/-/waiting")["machines"], 60, "it asks", [copy])
    assert row["key"] == "copy of paris"
    assert "has left the mesh" in told(copy)
    return str(row["machine"])


def is_at(hub: Daemon, name: str, site: Daemon) -> bool:
    rows = [row for row in hub.get("/1/members")["members"] if row["name"] == name]
    return [(row["status"], row["endpoint"]) for row in rows] == [("alive", f"{site.host}:7411")]


def test_a_copy_on_the_same_machine_leaves_and_neither_votes() -> None:
    with that_met({"berlin": "DE", "paris": "FR", "rome": "IT"}) as (hub, paris, _):
        copy = copied(paris)
        three = [hub, paris, copy]
        with running(copy):
            copy.start().wait_ready()
            for site in (paris, copy):
                wait_for(partial(told, site), 90, f"{site.name} names it", three)
                site.wait_for_log("duplicate identity")
            waiting_copy(hub, copy)
            assert "has left the mesh" not in told(paris)
            assert copy.get("/1/status")["state"] in ("ready", "isolated")
            wait_for(lambda: is_at(hub, "paris", paris), 60, "the original is the member", three)
            for site in (paris, copy):
                site.stop()
                assert "Traceback" not in site.log(), site.log()
            assert "has left the mesh" in told(copy.start().wait_ready())
            checks = {row["check"]: row for row in copy.get("/1/doctor")["checks"]}
        assert not votes(paris.start().wait_ready())
        assert not checks["voting"]["ok"]
        assert "duplicate identity" in checks["voting"]["evidence"]
        assert "join it again with a new token" in checks["voting"]["evidence"]


def test_a_site_that_leaves_in_its_first_run_asks_the_members_that_it_has_met() -> None:
    def has_moved(site: Daemon) -> None:
        if site.name == "paris":
            write_last_machine(site.state_dir / "machine", LastMachine((), moves=1))

    with that_met({"berlin": "DE", "paris": "FR"}, has_moved) as (hub, paris):
        stays = copied(paris)
        (stays.state_dir / "machine").unlink()
        with running(stays):
            stays.start().wait_ready()
            waiting_copy(hub, paris)


def test_a_cloned_disk_becomes_a_new_site_and_a_moved_one_stays_the_old() -> None:
    with that_met({"berlin": "DE", "paris": "FR"}) as (hub, paris):
        paris.stop()
        copy, moved = on_other_machine(copied(paris)), on_other_machine(copied(paris, "moved"))
        with running(copy, moved):
            moved.start().wait_ready()
            wait_for(lambda: is_at(hub, "paris", moved), 60, "the moved disk is the site", [moved])
            machine = waiting_copy(hub, copy.start().wait_ready())
            assert "is taken" in hub.cli("enrol", "accept", machine, "--name", "paris", ok=False).stderr
            hub.cli("enrol", "accept", machine, "--name", "lyon")
            wait_for(lambda: is_at(hub, "lyon", copy), 90, "the copy is a site", [copy])
            assert is_at(hub, "paris", moved)
            for site in (hub, moved, copy.wait_ready()):
                assert votes(site)
                assert not told(site)
                assert "Traceback" not in site.log(), site.log()
            assert not [*copy.state_dir.glob("replaced-1/identity/*.key")]
            for site in (moved, copy):
                site.configure(f'[datasets.d]\npath = "{site.folder}/d.csv"\nprivacy.epsilon_total = 1.0')
                site.cli("reload")
                (ledger,) = site.get("/1/privacy")["datasets"]
                assert ledger["is_in_doubt"] == (site is copy), "a copy gets no new budget"


def test_an_old_image_of_a_dead_site_stays_a_member_on_another_machine() -> None:
    with that_met({"berlin": "DE", "paris": "FR"}) as (hub, paris):
        paris.stop()
        image = on_other_machine(copied(paris))
        for _ in range(2):
            paris.start().wait_ready()
            wait_for(lambda: is_at(hub, "paris", paris), 60, "it is back", [paris])
            paris.stop()
        with running(image):
            image.start().wait_ready()
            wait_for(lambda: is_at(hub, "paris", image), 60, "it is the site", [image])
            assert "restored from an old copy" in told(image)
