"""How a site loses its state, and the one command that brings it back. Each loss leaves the agent stopped."""

from year_fleet import Fleet, YearSite

PAGE_BYTES = 4096
RECOVERY_S_MAX = 300


def dead_disk(_: Fleet, site: YearSite) -> None:
    """The settings and the data sets' own files are on another disk."""
    site.lose_power()
    site.disk.replace()
    site.machine.cable("up")


def damaged_database(fleet: Fleet, site: YearSite) -> None:
    """A third of its pages turn to noise. The agent starts with what is left before anybody notices."""
    site.stop()
    database = site.state_dir / "atoll.db"
    pages = database.stat().st_size // PAGE_BYTES
    with database.open("r+b") as file:
        for page in fleet.rng.sample(range(pages), pages // 3):
            file.seek(page * PAGE_BYTES)
            file.write(fleet.rng.randbytes(PAGE_BYTES))
    site.start().wait_ready()
    site.stop()


def recover(fleet: Fleet, site: YearSite) -> str:
    """Return what the command prints. The operator has only the keys that were kept off the sites' disks."""
    if site is fleet.hub:
        authority = [*fleet.root_key, "--name", site.name]
    else:
        authority = [fleet.hub.json("token", "create", "--name", site.name, "--recover")["token"]]
    done = site.cli("recover", *authority, "--backup-key", str(fleet.backup_key), ok=False, timeout_s=RECOVERY_S_MAX)
    assert done.returncode == 0, done.stderr + done.stdout
    return done.stderr + done.stdout
