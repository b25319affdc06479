"""A running site is backed up, lost, and restored on another machine: it is itself again."""

import json

import pytest
from daemon_cluster import Daemon, running, that_met, wait_for

pytestmark = [pytest.mark.process, pytest.mark.timeout(180)]


def test_a_lost_site_comes_back_from_the_backup_of_a_running_one() -> None:
    with that_met({"berlin": "DE", "paris": "FR"}) as (hub, paris):
        spec = hub.folder / "job.toml"
        spec.write_text('name = "d"\nrecipe = "mnist-2nn"\ndataset = "nowhere"\nrounds = 1\n')
        hub.cli("job", "submit", str(spec))
        wait_for(lambda: paris.json("job", "list")["jobs"], 30, "paris knows the job", [paris])
        paris.cli("app", "token", "create", "shop", "--scope", "read")
        (paris.folder / "secret").write_text("battery staple\n")
        secret = ("--passphrase-file", str(paris.folder / "secret"))
        file = paris.folder / "backup"
        paris.cli("backup", str(file), *secret)
        assert not [*paris.state_dir.glob("*copy*")]
        before = itself(paris)
        refused = paris.cli("restore", str(file), *secret, "--replace", ok=False)
        assert "an agent runs here" in refused.stderr
        paris.kill()

        new = Daemon(paris.folder.parent, "paris-new")
        new.cli("restore", str(file), *secret)
        with running(new):
            new.start().wait_ready()
            wait_for(lambda: new.alive() == hub.alive() == {"berlin", "paris"}, 60, "met", [hub, new])
            assert itself(new) == before
            for site in (hub, new):
                assert "duplicate identity" not in site.log()
                assert "Traceback" not in site.log(), site.log()


def itself(site: Daemon) -> tuple[object, ...]:
    """Identity, members, applications' tokens and jobs."""
    members = {row["site"] for row in site.get("/1/members")["members"]}
    jobs = [row["id"] for row in site.json("job", "list")["jobs"]]
    tokens = json.dumps(site.json("app", "token", "list"), sort_keys=True)
    return site.get("/1/status")["site"], members, jobs, tokens
