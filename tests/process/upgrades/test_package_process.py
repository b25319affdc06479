"""What the pages of ``docs/operate/index.md`` tell an operator, typed at systems that have only just been installed.

The commands come from those pages. ``test_examples_process.py`` tries those of models, jobs and policies, which need no
systemd. Three parts cannot run here: the installation by hand needs a package registry, graphics cards are missing, and
containers do not start within these systems.
"""

import contextlib
import inspect
import json
import os
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import page_deployment
import pandas as pd
import pytest
from booted_system import TOOLS, System, booted, fresh_debian
from booted_upgrades import ASKING, OTHER, begin, ended, here, present
from daemon_cluster import ROOT, wait_for
from lightgbm import LGBMRegressor
from namespace_client import Ask, ask_within
from namespaces import MUST_RUN, lan, why_not
from nat_networks import PROXY_PASSWORD, proxy_settings, tinyproxy
from operators_manual import Manual
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder

from agent.cli.bundles.wheel_locking import cache_folder, locked_wheels
from agent.drivers.system.installed_packages import version_of
from agent.features.tables.workers.skops_import import import_skops
from agent.foundation.errors import AtollError
from tests.served_tables import ask_library, check_answers, list_records

sys.path.append(str(ROOT / "packaging"))
from build_lock import only_builder
from debian_package import GPU_FILES, gpu_package, site_package
from python_environment import BUILD, CPU_RUNTIME, PACKAGES, version

pytestmark = [
    pytest.mark.process,
    pytest.mark.root,
    pytest.mark.timeout(700),
    pytest.mark.skipif(bool(why_not(*TOOLS)) and not MUST_RUN, reason=why_not(*TOOLS)),
]
MANUAL = Manual()
ANSWERING_S = 60.0
OLDER, NEWER = version(), "99.0.0"
SECRET = "correct horse battery"
CONSENTS = {"May admins upgrade": "yes", "May jobs train": "yes"}
"""Answers to the questions of ``atoll join``."""
FOUNDING = {
    "Name": "berlin",
    "Region": "north",
    "Tier": "",
    "Country": "DE",
    "Others reach": "10.99.0.1",
    **CONSENTS,
    "assphrase": SECRET,
    "Again": SECRET,
}
"""Answers to the questions of ``atoll init``."""
DEPLOYING = f"""{inspect.getsource(page_deployment)}
import sys
page, browser = deploy(sys.argv[1], "examples/double.onnx", "uploaded", ["shop-7"])
assert b"<h1" in browser.open(page + "/docs/index.html").read()
"""
"""The requests of "Manual" and "Deploy a model"; these systems have no browser."""


def for_gpus(folder: Path) -> Path:
    """``atoll-gpu`` as far as a machine without graphics cards can tell: with the runtime for the CPU, without CUDA."""
    files = folder / "gpu" / GPU_FILES.relative_to("/")
    shutil.copytree(BUILD / "version" / CPU_RUNTIME, files, copy_function=os.link)
    (about,) = files.glob("onnxruntime-*")
    about.rename(files / about.name.replace("onnxruntime", "onnxruntime_gpu"))
    return gpu_package(folder / "gpu", folder, "-Znone")


def newer_package(folder: Path) -> Path:
    """The package that was built last, as version ``NEWER``."""
    tree = folder / "tree"
    shutil.copytree(BUILD / "atoll", tree, symlinks=True, copy_function=os.link)
    place = tree / "opt/atoll/versions" / NEWER
    place.with_name(OLDER).rename(place)
    for path in (
        tree / "DEBIAN/control",
        tree / "DEBIAN/postinst",
        place / "bin/atoll",
        place / "bin/python",
        place / "pyvenv.cfg",
        place / PACKAGES / "agent/__init__.py",
    ):
        text = path.read_text().replace(OLDER, NEWER)
        path.unlink()  # the other package has it, too
        path.write_text(text)
        path.chmod(0o755)
    next((place / PACKAGES).glob("agent/__pycache__/__init__.*")).unlink()
    newer = folder / "newer.deb"
    subprocess.run(
        ["dpkg-deb", "--root-owner-group", "-Znone", "--build", tree, newer], check=True, stdout=subprocess.DEVNULL
    )
    return newer


@pytest.fixture(scope="module")
def packages(tmp_path_factory) -> dict[str, Path]:
    """Packages by their version, of which the newer one has the same programs, and ``atoll-gpu``."""
    folder = tmp_path_factory.mktemp("packages")
    with only_builder():
        older = site_package(folder, is_quick=True)
        return {OLDER: older, NEWER: newer_package(folder), "gpu": for_gpus(folder)}


@pytest.fixture(scope="module")
def systems() -> Iterator[tuple[System, System]]:
    with lan("berlin", "shop") as machines, fresh_debian() as debian:
        for number, machine in enumerate(machines.values(), 1):
            machine.add(f"10.99.0.{number}/24")
        with booted(machines["berlin"], debian) as berlin, booted(machines["shop"], debian) as shop:
            (berlin.root / "root/examples").mkdir()
            shutil.copy(ROOT / "examples/double.onnx", berlin.root / "root/examples")
            yield berlin, shop


def install(system: System, package: Path, *options: str, step: str = "apt install ./atoll_") -> None:
    command = MANUAL.step(step).split()
    file = system.root / "root" / command[-1]
    shutil.copy(package, file)
    system.run(*command, "--yes", *options)
    file.unlink()


def reinstall(system: System, package: Path) -> None:
    """Without apt, which takes longer to compute the package's checksums than to install it."""
    file = system.root / "root/again.deb"
    shutil.copy(package, file)
    system.run("dpkg", "--install", file.name)
    file.unlink()


def remove_everything(system: System) -> None:
    system.run(*MANUAL.step("apt remove").split(), "--yes")
    assert not (system.root / "opt/atoll").exists()
    assert (system.root / "var/lib/atoll/identity/chain.pem").exists()
    system.run(*MANUAL.step("apt purge").split(), "--yes")
    assert system.run("find", "/", "-xdev", "-name", "*atoll*") == ""
    users = (system.root / "etc/passwd").read_text() + (system.root / "etc/group").read_text()
    assert "atoll" not in users


def token(issuer: System, name: str) -> str:
    command = MANUAL.step("TOKEN=$(atoll token create").replace("shop-8", name)
    return issuer.run("bash", "-euc", f'{command}; echo "$TOKEN"').strip()


def serves(system: System, model: str) -> bool:
    question = Ask(f"/v2/models/{model}/ask", {}, b'{"x": [1, 2]}')
    (told,) = ask_within(system.machine.within, "127.0.0.1", [question])
    return b"[2.0,4.0]" in told.body


def is_running(system: System) -> bool:
    try:
        return bool(system.admin.get("/1/status"))
    except AtollError:
        return False


@contextlib.contextmanager
def restarting(system: System) -> Iterator[None]:
    """Wait afterwards until a new agent answers: the former one may still do so when a package's scripts have ended."""
    show = ("systemctl", "show", "--value", "--property=MainPID", "atoll")
    former = system.run(*show)
    yield
    wait_for(lambda: system.run(*show) not in (former, "0\n"), 30, "it restarts")
    wait_for(lambda: is_running(system), 30, "it runs again")


def runtime(system: System) -> str:
    """The folder from which the site takes ONNX Runtime."""
    program = "import onnxruntime; print(onnxruntime.__file__)"
    return system.run("/opt/atoll/bin/python", "-c", program)


def keeps(system: System, wanted: str) -> bool:
    """Whether it runs this version, and has found it healthy; asks no command, as each takes a third of a second."""
    folder = system.root / "opt/atoll"
    links = [(folder / name).readlink() for name in ("current", "proven")]
    return links == [Path("versions", wanted), Path("current")]


def answer_each_other(berlin: System, shop: System, package: Path) -> float:
    """Make sites of two new systems; return the seconds until each has answered a request that the other got."""
    begin = time.monotonic()
    with ThreadPoolExecutor() as pool:
        list(pool.map(install, (berlin, shop), [package] * 2))
    berlin.type(MANUAL.step("atoll init"), FOUNDING)
    created = berlin.run(*MANUAL.step("atoll token create --name shop-7").split()).strip()
    shop.type(MANUAL.step("atoll join TOKEN", TOKEN=created), CONSENTS)
    for site in ("berlin", "shop-7"):
        berlin.type(f"atoll model push examples/double.onnx --name at-{site} --version 1 --sites {site}")
    wait_for(lambda: serves(shop, "at-berlin") and serves(berlin, "at-shop-7"), 30, "both answer")
    return time.monotonic() - begin


@pytest.fixture(scope="module")
def files(packages) -> str:
    return subprocess.check_output(["dpkg-deb", "--contents", packages[OLDER]], text=True)


def test_the_package_has_no_simulator(files):
    assert "/agent/logic/membership/swim.py" in files
    assert "agent/simulation" not in files


def test_the_package_has_the_manual_where_its_help_says(files):
    assert "./usr/share/doc/atoll/docs -> /opt/atoll/current/share/atoll/docs\n" in files
    for name in ("index.html", "operate/install.md", "install.md -> operate/install.md"):
        assert f"./opt/atoll/versions/{OLDER}/share/atoll/docs/{name}\n" in files


def test_two_new_machines_answer_each_other_after_two_commands_each(systems, packages):
    answer_each_other(*systems, packages[OLDER])
    assert "not: landlock" not in systems[0].run("atoll", "status"), "the unit allows the sandbox"


def test_the_first_page_ends_with_two_sites_and_no_problem(systems):
    _, shop = systems
    listed = shop.type(MANUAL.step("atoll members"))
    assert "berlin" in listed
    assert "shop-7" in listed
    doctor = MANUAL.step("atoll doctor").split()
    wait_for(lambda: " 0 problems" in shop.attempt(*doctor).stdout, 60, "the doctor finds no problem")


def test_only_the_control_process_may_listen_at_port_443(systems):
    berlin, shop = systems
    config = berlin.root / "etc/atoll/atoll.toml"
    before = config.read_text()
    assert '\nannounce = ["10.99.0.1"]\n' in before, "the answer to atoll init"
    config.write_text(before.replace("#mesh_port = 7411", "mesh_port = 443"))
    berlin.run("systemctl", "stop", "atoll")
    assert "PROBLEM  ports" not in berlin.attempt("atoll", "doctor").stdout
    berlin.run("systemctl", "start", "atoll")
    berlin.run("atoll", "restart", "--force")  # the next program must inherit the capability
    listening = berlin.run("ss", "-Hlntu", "sport = 443")
    assert {line.split()[0] for line in listening.splitlines()} == {"tcp", "udp"}
    wait_for(lambda: serves(shop, "at-berlin"), 60, "the other site follows")
    main = berlin.run("systemctl", "show", "--value", "--property=MainPID", "atoll").strip()
    children = berlin.run("pgrep", "--parent", main).split()
    assert len(children) >= 2, "the gateway and a model worker"
    for child in children:
        status = berlin.run("cat", f"/proc/{child}/status")
        assert re.findall(r"Cap(?:Prm|Eff|Amb):\s+(\w+)", status) == ["0" * 16] * 3
    config.write_text(before)
    berlin.run("systemctl", "restart", "atoll")
    wait_for(lambda: serves(shop, "at-berlin") and serves(berlin, "at-shop-7"), 60, "both answer")


def test_settings_are_reloaded_and_a_site_is_restarted_from_another_one(systems):
    berlin, shop = systems
    config, reload = shop.root / "etc/atoll/atoll.toml", MANUAL.step("systemctl reload atoll")
    before = config.read_text()

    def unit(*names):
        shown = ("--value", f"--property={','.join(names)}")
        return shop.run("systemctl", "show", *shown, "atoll").splitlines()

    running = unit("MainPID", "NRestarts", "ActiveState")
    config.write_text(before.replace("#slots = 0", "slot = 8"))
    assert shop.attempt(*reload.split()).returncode
    wait_for(lambda: "did you mean 'slots'?" in shop.run("journalctl", "-u", "atoll"), 20)
    changed = before.replace("#slots = 0", "slots = 8").replace("#shares = []", 'shares = ["a=2"]')
    config.write_text(changed)
    shop.type(reload)
    wait_for(lambda: unit("StatusText") == ["changed settings need a restart: serving.slots"], 20)
    command = MANUAL.step("atoll restart shop-7")
    assert "no other site serves" in berlin.attempt(*command.split()).stderr
    with ThreadPoolExecutor() as pool:
        asking = pool.submit(shop.run, "/opt/atoll/bin/python", "-c", ASKING, timeout_s=300)
        try:
            assert "shop-7 is ready again" in berlin.type(f"{command} --force")
        finally:
            (shop.root / "root/enough").touch()
        assert int(asking.result()) > 0
    (shop.root / "root/enough").unlink()
    assert shop.admin.get("/1/status")["needs_restart"] == []
    assert unit("MainPID", "NRestarts", "ActiveState") == running
    assert "not: landlock" not in shop.run("atoll", "status")
    config.write_text(before)
    berlin.run("atoll", "restart", "shop-7", "--force")
    wait_for(lambda: serves(shop, "at-berlin") and serves(berlin, "at-shop-7"), 60, "both answer")


def test_the_web_ui_deploys_a_model_within_the_unit_s_sandbox(systems):
    berlin, shop = systems
    url = json.loads(berlin.run("atoll", "ui", "--json"))["url"]
    berlin.run("/opt/atoll/bin/python", "-c", DEPLOYING, url)
    assert serves(shop, "uploaded")
    berlin.run("atoll", "model", "remove", "uploaded:1", "--yes")


def fit_pipeline():
    rows = pd.DataFrame({"age": range(60), "smoking": ["never", "daily", "rarely"] * 20})
    encoder = make_column_transformer((OneHotEncoder(), ["smoking"]), remainder="passthrough")
    booster = LGBMRegressor(n_estimators=5, min_child_samples=2, n_jobs=1, verbose=-1)
    return make_pipeline(encoder, booster).fit(rows, rows.age * rows.smoking.str.len()), rows


def check_served(system: System, name: str, model, rows) -> None:
    question = Ask(f"/v2/models/{name}/ask", {}, json.dumps(list_records(rows)).encode())
    (told,) = ask_within(system.machine.within, "127.0.0.1", [question])
    check_answers(json.loads(told.body), ask_library(model, rows))


NOTEBOOK = f"""
import sys
import pandas as pd
from lightgbm import LGBMRegressor
from sklearn.compose import make_column_transformer
from sklearn.pipeline import make_pipeline
from sklearn.preprocessing import OneHotEncoder
from agent.client import Client

{inspect.getsource(fit_pipeline)}
model, rows = fit_pipeline()
client = Client(socket=sys.argv[1], key=sys.argv[2])
client.push(model, "risk", rows=rows, runtime="library", sites=["shop-7"], no_check=True, timeout=300)
"""


def push_from_a_notebook(system: System, folder: Path) -> None:
    """It has this checkout's Python, but the newest scikit-learn that also exists for the sites' Python."""
    (pin,) = re.findall(r"(scikit-learn==\S+); python_version <", (ROOT / "constraints.txt").read_text())
    options = ("--quiet", "--no-deps", f"--python={sys.executable}", f"--target={folder}")
    subprocess.run([sys.executable, "-m", "uv", "pip", "install", *options, pin], check=True)
    paths = (system.root / "run/atoll/agent.sock", system.root / "var/lib/atoll/identity/admin.key")
    subprocess.run([sys.executable, "-c", NOTEBOOK, *paths], env=os.environ | {"PYTHONPATH": str(folder)}, check=True)


@pytest.mark.filterwarnings("ignore:X does not have valid feature names")
def test_a_site_serves_scikit_learn_and_lightgbm_from_the_packages_that_a_model_brings(systems, tmp_path):
    berlin, shop = systems
    assert not [*shop.root.glob("usr/lib/*/libgomp*")], "LightGBM has to get it from the package"
    model, rows = fit_pipeline()
    push_from_a_notebook(berlin, tmp_path)

    def find_state():
        return next(row for row in shop.admin.get("/1/status")["models"] if row["name"] == "risk")

    assert "packages of its library are not approved" in find_state()["reason"]
    shop.run("atoll", "code", "approve", find_state()["digest"])
    wait_for(lambda: find_state()["state"] in ("ready", "refused"), 300, "it has unpacked and loaded them")
    assert find_state()["state"] == "ready", find_state()["reason"]
    check_served(shop, "risk", model, rows)
    berlin.run("atoll", "model", "remove", "risk:1", "--yes")


@pytest.mark.prove
@pytest.mark.filterwarnings("ignore:X does not have valid feature names")
def test_the_packaged_command_pushes_a_model_of_tables_with_a_folder_of_wheels(systems):
    berlin, _ = systems
    home = berlin.root / "root"
    model, rows = fit_pipeline()
    import_skops().dump(model, home / "model.skops")
    rows.to_csv(home / "rows.csv", index=False)
    needs = [f"{name}=={version_of(name)}" for name in ("lightgbm", "pandas", "scikit-learn", "skops")]
    (home / "wheels").mkdir()
    with locked_wheels(needs, None, is_library=True) as wheels:
        for wheel in wheels.lock:
            shutil.copy(cache_folder("wheels") / wheel.file, home / "wheels")
    command = "atoll model push model.skops --name saved --rows rows.csv --wheels wheels --timeout 300"
    printed = berlin.run(*command.split(), timeout_s=600)
    assert "its library serves it, not ONNX Runtime: this machine lacks onnx" in printed
    assert f"it needs {needs[0]}" in printed, "the version that was checked, though the file names none"
    check_served(berlin, "saved", model, rows)
    berlin.run("atoll", "model", "remove", "saved:1", "--yes")


def test_others_are_let_in(systems):
    berlin, shop = systems
    berlin.type(MANUAL.step("atoll issuer add", NAME="shop-7"), {"assphrase": SECRET})
    wait_for(lambda: token(shop, "shop-8"), 20, "the second issuer makes tokens")
    told = shop.type(MANUAL.step("atoll admin key", FILE="own.key"))
    public = re.findall(r"\b[0-9a-f]{64}\b", told)[0]
    berlin.type(MANUAL.step("atoll admin add", PUBLIC=public), {"assphrase": SECRET})
    berlin.type(MANUAL.step("atoll app token create", NAME="camera", MODEL="at-berlin"))
    assert not serves(berlin, "at-berlin"), "from now on, requests need a token"
    config = berlin.root / "etc/atoll/atoll.toml"
    config.write_text(config.read_text().replace('#http_tokens = "auto"', 'http_tokens = "never"'))
    berlin.run("atoll", "reload")
    wait_for(lambda: serves(berlin, "at-berlin"), 20, "the other tests need none")


def test_teams_get_their_keys(systems):
    berlin, shop = systems
    config = berlin.root / "etc/atoll/atoll.toml"
    before = config.read_text()
    config.write_text(before.replace("[login]\n", '[login]\nhost = "0.0.0.0"\nannounce = "10.99.0.1"\n'))
    berlin.run("systemctl", "restart", "atoll")
    assert "atoll-invitation-1." in berlin.type(MANUAL.step("atoll publisher add fraud"))
    config.write_text(before)
    berlin.run("systemctl", "restart", "atoll")
    wait_for(lambda: serves(shop, "at-berlin") and serves(berlin, "at-shop-7"), 60, "both answer")

    told = shop.type(MANUAL.step("atoll admin key --out ads.key"))
    public = re.findall(r"\b[0-9a-f]{64}\b", told)[0]
    berlin.type(MANUAL.step("atoll publisher add ads", PUBLIC=public))
    wait_for(lambda: "ads-*" in shop.run("atoll", "publisher", "list"), 20, "the other site knows the team")


def test_a_site_is_looked_after_from_another_one(systems):
    berlin, _ = systems
    (link,) = re.findall(r"http://127\S+", berlin.type(MANUAL.step("atoll ui")))
    program = f"import urllib.request as u; print(u.urlopen({link!r}).read().decode())"
    assert "<title>" in berlin.run("/opt/atoll/bin/python", "-c", program)
    # Both would name a neighbour that is mistrusted for a moment.
    status, doctor = MANUAL.step("atoll status shop-7"), MANUAL.step("atoll doctor shop-7")
    wait_for(lambda: "shop-7 is ready" in berlin.type(status), 20, "it is ready")
    wait_for(lambda: " 0 problems" in berlin.type(doctor), 20, "it has no problem")
    assert "ready" in berlin.type(MANUAL.step("atoll logs shop-7").removesuffix(" --follow"))
    assert "profile" in berlin.type(MANUAL.step("atoll hw  "))
    assert "shop-7" in berlin.type(MANUAL.step("atoll hw drift --fleet  "))
    assert "shop-7" in berlin.type(MANUAL.step("atoll model list"))
    berlin.type(MANUAL.step("atoll drain shop-7"))
    wait_for(lambda: "draining" in berlin.run("atoll", "members"), 10, "others know it")
    berlin.type("atoll undrain shop-7")
    assert "Look through it" in berlin.type(MANUAL.step("atoll support-bundle"))


def test_a_site_takes_the_runtime_for_graphics_cards(systems, packages):
    berlin, shop = systems
    assert runtime(shop).startswith("/opt/atoll/versions/")
    with restarting(shop):
        install(shop, packages["gpu"], step="apt install ./atoll-gpu")
    wait_for(lambda: serves(berlin, "at-shop-7"), 30, "it serves on the CPU, as there is no card")
    assert runtime(shop).startswith("/opt/atoll/extras/gpu/")
    told = shop.run("atoll", "doctor")
    assert "onnxruntime: onnxruntime-gpu 1" in told
    assert "install NVIDIA's driver" in told


def test_a_version_goes_to_all_sites_and_back(systems):
    berlin, shop = systems
    command = MANUAL.step("atoll upgrade atoll_")
    (file, wanted) = re.findall(r"(atoll_(.+)_amd64.deb)", command)[0]
    for system in systems:
        system.run("sh", "-euc", OTHER, "sh", wanted, "")
    berlin.run("mv", f"{wanted}.deb", file)
    berlin.run("sh", "-euc", MANUAL.step("dpkg-deb --fsys-tarfile"))
    assert "needs no step" in berlin.run(*MANUAL.step("/opt/atoll/versions/").split())
    consent = berlin.run(*MANUAL.step("atoll upgrade digest atoll_").split()).strip()
    settings = shop.root / "etc/atoll/atoll.toml"
    before = settings.read_text()

    def set_upgrades(lines: str) -> None:
        settings.write_text(before.replace("\nneeds_consent = false\n", f"\n{lines}\n"))
        shop.run("atoll", "reload")

    set_upgrades("")
    berlin.type(f"{command} --observe 1s")
    wait_for(lambda: keeps(berlin, wanted), 120, "the site that needs no consent has it")
    wait_for(lambda: consent in shop.attempt("atoll", "upgrade", "status").stdout, 60, "it asks")
    assert (shop.root / "opt/atoll/current").readlink() == Path("versions", OLDER)
    set_upgrades(consent)
    wait_for(lambda: all(keeps(machine, wanted) for machine in systems), 120, "all have it")
    settings.write_text(before)
    shop.run("atoll", "reload")
    assert wanted in berlin.run(*MANUAL.step("journalctl -u atoll-upgrade").split())
    berlin.type(MANUAL.step("atoll upgrade back"))
    wait_for(lambda: all(keeps(machine, OLDER) for machine in systems), 120, "all are back")
    assert runtime(shop).startswith("/opt/atoll/extras/gpu/")
    shop.run("rm", "--recursive", "/opt/atoll/extras/base", "made")  # the test made these


def test_settings_and_state_survive_other_versions_and_a_purge_leaves_nothing(systems, packages):
    _, shop = systems
    settings = shop.root / "etc/atoll/atoll.toml"
    settings.write_text(f"{settings.read_text()}\n# mine\n")
    for wanted in (NEWER, OLDER):
        with restarting(shop):
            install(shop, packages[wanted], "--allow-downgrades", step="apt install ./atoll_1.2.0")
        assert (shop.root / "opt/atoll/current").readlink() == Path("versions", wanted)
        assert [path.name for path in (shop.root / "opt/atoll/versions").iterdir()] == [wanted]
        assert settings.read_text().endswith("# mine\n")
    assert runtime(shop).startswith("/opt/atoll/extras/gpu/")
    with restarting(shop):
        shop.run(*MANUAL.step("apt remove atoll-gpu").split(), "--yes")
    assert runtime(shop).startswith("/opt/atoll/versions/")
    shop.run("mkdir", "--parents", "/mnt/backups")
    shop.type(MANUAL.step("atoll backup /"), {"assphrase": SECRET, "Again": SECRET})
    remove_everything(shop)


def test_a_backup_brings_a_site_back_on_a_reinstalled_machine(systems, packages):
    berlin, shop = systems
    reinstall(shop, packages[OLDER])
    shop.type(MANUAL.step("atoll restore /"), {"assphrase": SECRET})
    shop.run(*MANUAL.step("systemctl enable --now atoll").split())
    wait_for(lambda: serves(berlin, "at-shop-7"), 30, "it answers as before")
    assert (shop.root / "etc/atoll/atoll.toml").read_text().endswith("# mine\n")
    witnesses = MANUAL.step("atoll witnesses list").split()
    wait_for(lambda: "waits" not in shop.run(*witnesses), 60, "its witness has answered")
    assert "does not wait" in shop.run(*MANUAL.step("atoll witnesses skip").split())


def test_the_packaged_service_backs_itself_up_into_a_folder(systems):
    _, shop = systems
    settings = shop.root / "etc/atoll/atoll.toml"
    before = settings.read_text()
    recipients = shop.run(*MANUAL.step("atoll backups key").split())
    _, _, key = recipients.partition("[backups]\n")
    settings.write_text(before.replace("\n[backups]\n", f'\n[backups]\n{key}folder = "/mnt/backups"\n'))
    shop.run("chown", "atoll", "/mnt/backups")
    (permission,) = re.findall(r"`(ReadWritePaths=\S*/mnt/backups)`", MANUAL.text)
    (shop.root / "root/edited.conf").write_text(f"[Service]\n{permission}\n")
    shop.type(f"SYSTEMD_EDITOR='cp /root/edited.conf' {MANUAL.step('systemctl edit atoll')}")
    by_hand = {*(shop.root / "mnt/backups").iterdir()}
    with restarting(shop):
        shop.run("systemctl", "restart", "atoll")
    wait_for(lambda: shop.attempt("atoll", "backups", "now").returncode == 0, 60, "the folder holds a backup")
    assert {*(shop.root / "mnt/backups").iterdir()} > by_hand
    settings.write_text(before)
    shop.run("systemctl", "revert", "atoll")
    shop.run("rm", "--recursive", "/mnt/backups")


def test_a_site_that_was_away_for_too_long_joins_anew(systems):
    berlin, shop = systems
    new = berlin.run(*MANUAL.step("atoll token create --name shop-7").split()).strip()
    shop.type(MANUAL.step("systemctl stop atoll; mv", TOKEN=new))
    wait_for(lambda: serves(berlin, "at-shop-7"), 30, "it takes the place of the former one")
    shop.run(*MANUAL.step("rm -r").split())


@pytest.fixture
def proxy(systems, tmp_path) -> Iterator[Path]:
    """The log of a proxy at the address of the first system."""
    log = tmp_path / "proxy.log"
    process = systems[0].machine.popen(*tinyproxy("10.99.0.1", log))
    yield log
    process.kill()
    process.wait()


def test_a_machine_joins_on_its_own_once_its_token_is_good(systems, packages, proxy):
    berlin, rome = systems
    rome.type(MANUAL.step("atoll leave"))
    remove_everything(rome)
    reinstall(rome, packages[OLDER])
    (parameter,) = re.findall(r"`(atoll.token=)TOKEN`", MANUAL.text)
    password = rome.root / "etc/atoll/proxy.password"
    password.touch(0o600)
    password.write_text(PROXY_PASSWORD)
    password.with_name("atoll.toml").write_text(proxy_settings("10.99.0.1", Path("/etc/atoll/proxy.password")))
    rome.cut_power()
    rome.boot(f"{parameter}atoll1-wrong")

    def told() -> str:
        return rome.attempt(*MANUAL.step("journalctl -u atoll-join").split()).stdout

    wait_for(lambda: "this is not a join token" in told() and "status=3" in told(), 30, "it says why")
    (place,) = re.findall(r"path: (\S+), permissions: .* content: TOKEN", MANUAL.text)
    file = rome.root / place.removeprefix("/")
    file.write_text(token(berlin, "rome"))
    wait_for(lambda: is_running(rome), 60, "it joins")
    wait_for(lambda: not file.exists(), 10, "the token is deleted")
    assert "CONNECT 10.99.0.1:7411" in proxy.read_text()
    wait_for(lambda: "rome" in berlin.run("atoll", "members"), 20, "berlin knows its name")
    berlin.type(MANUAL.step("atoll site revoke", NAME="rome"))
    wait_for(lambda: "revoked" in rome.attempt("atoll", "status").stdout, 20, "it is refused")


def test_jobs_may_train_in_several_processes(systems):
    berlin, _ = systems
    berlin.run(*MANUAL.step("install -D -m 644 /usr").split())
    berlin.run(*MANUAL.step("systemctl daemon-reload").split())
    berlin.run(*MANUAL.step("systemctl restart").split())
    assert "processes.conf" in berlin.run("systemctl", "status", "--no-pager", "atoll")
    assert is_running(berlin)


def test_every_step_of_the_manual_was_typed():
    assert MANUAL.not_typed() == set()


def test_a_signed_version_replaces_the_present_one_and_no_client_is_refused(systems):
    system, _ = systems
    with ThreadPoolExecutor() as pool:
        python = str(Path("/opt/atoll/versions", present(system), "bin/python"))
        asking = pool.submit(system.run, python, "-c", ASKING, timeout_s=300)
        try:
            begin(system, "9.2.0")
            wait_for(lambda: ended(system, "9.2.0", "ended"), 120, "it is installed")
        finally:
            (system.root / "root/enough").touch()
        assert int(asking.result()) > 20
    assert system.run("atoll", "--version") == "atoll 9.2.0\n"


def test_a_version_that_does_not_start_is_gone_after_seconds(systems):
    system, _ = systems
    begin(system, "9.3.0", "raise SystemExit(1)")
    wait_for(lambda: ended(system, "9.2.0", "failed"), 120, "the former one is back")
    assert here(system)["reason"].startswith("it crashed 3 times: ")
    assert present(system) == "9.2.0"


@pytest.mark.prove
def test_after_a_power_failure_the_upgrade_goes_on(systems):
    system, version = systems[0], "9.4.0"
    begin(system, version)
    wait_for(lambda: present(system) == version, 120, "it takes its place")
    time.sleep(2.0)
    system.cut_power()
    system.boot()
    wait_for(lambda: ended(system, version, "ended"), 120, "it is installed")


@pytest.mark.prove
def test_a_package_installed_by_hand_ends_the_trial_of_another_version(systems, packages):
    system, _ = systems
    silent = "import agent.drivers.system.installer_files as i; i.OrderFiles.report_health = lambda *_: None"
    begin(system, "9.5.0", silent)
    wait_for(lambda: here(system)["version"] == "9.5.0", 120, "it is tried")
    installer = ("systemctl", "is-active", "atoll-upgrade.service")
    assert system.attempt(*installer).stdout == "active\n", "it waits for the site's health"
    install(system, packages[NEWER])
    wait_for(lambda: system.attempt(*installer).stdout == "inactive\n", 30, "the trial is over")
    wait_for(lambda: is_running(system), 60, "the site runs the package")
    assert present(system) == NEWER
    assert [path.name for path in (system.root / "opt/atoll/versions").iterdir()] == [NEWER]
