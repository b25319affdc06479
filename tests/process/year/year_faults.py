"""What goes wrong at a site. Each fault lasts for a ``with`` block, after which only its cause is taken away."""

import signal
from contextlib import contextmanager, suppress

import psutil
from year_actions import roll_out
from year_fleet import Fleet, YearSite


@contextmanager
def kill(_: Fleet, site: YearSite):
    site.kill()
    yield
    site.start()


@contextmanager
def kill_worker(fleet: Fleet, site: YearSite):
    site.workers_killed += 1
    with suppress(psutil.NoSuchProcess):
        fleet.rng.choice(site.children()).kill()
    yield


@contextmanager
def power_cut(_: Fleet, site: YearSite):
    for process in (site.process, *site.children()):  # or they would see the disk fail
        with suppress(psutil.NoSuchProcess):
            process.send_signal(signal.SIGSTOP)
    site.disk.lose_power()
    site.lose_power()
    yield
    site.disk.regain_power()
    site.machine.cable("up")
    site.start()


@contextmanager
def full_disk(_: Fleet, site: YearSite):
    site.had_full_disk = True
    site.disk.fill()
    yield
    site.disk.clear()


@contextmanager
def cut_link(_: Fleet, site: YearSite):
    site.machine.cable("down")
    try:
        yield
    finally:
        site.machine.cable("up")


@contextmanager
def new_address(fleet: Fleet, site: YearSite):
    fleet.net.renumber(site.machine)
    yield


@contextmanager
def drain(_: Fleet, site: YearSite):
    site.cli("drain")
    yield
    site.cli("undrain")


@contextmanager
def slow_download(fleet: Fleet, site: YearSite):
    site.machine.limit(1)
    roll_out(fleet)
    yield
    site.machine.limit(1000)
