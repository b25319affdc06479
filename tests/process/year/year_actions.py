"""What people do during a year, with the commands that they type. No action waits for its effect at other sites."""

import json
import shutil
from concurrent.futures import ThreadPoolExecutor

import onnx
from daemon_cluster import token_for, wait_for
from year_fleet import START_S_MAX, Fleet
from year_plan import FOUNDERS, RELEASED, SEASONAL
from year_traffic import tensor

CODE = """
import torch

def model():
    return torch.nn.Linear(1, 2)

def load(table):
    return (table["age"][:, None] - 50) / 10, table["ill"].long()

def example():
    return torch.zeros(1, 1)
"""
JOB = 'code = "model.py"\nlearning_rate = 1.0\nround_timeout_s = 60\nsites_min = 3\n'
STANDING_JOB = """
name = "visits"
dataset = "visits"
rounds = 1
publish = "risk"
repeat = { labels_new = 100, hours_min = 0 }
"""
PRIVATE_JOB = """
name = "patients"
dataset = "patients"
rounds = 2
batch = 300
[privacy]
secure_sum = true
epsilon = 1.0
"""
CATALOG = """
[deployment.scale]
version = "1"
[deployment.scale.rollout]
waves = [30]
observe_s = 2
p99_ratio_max = 0
[stream.pump]
source = "pump"
model = "scale"
events = "all"
sink = "out"
fields = ["one", "number"]
"""
SETTINGS = """
[settings.all.serving]
shares = {shares}
[settings.all.rollout]
waves = [30, 100]
observe_s = 2
error_rate_max = 1.0
p99_ratio_max = 0
"""
"""Requests fail and slow down because of the faults, which must not count against the settings."""
SCALE = """
<ir_version: 8, opset_import: ["": 17]>
scale (float[rows, 2] x) => (float[rows, 2] y) <float factor = {%d.0}> { y = Mul(x, factor) }
"""
MODEL_BYTES = 1 << 20
"""Large enough that versions that are never deleted show on the disk."""
VERSIONS_KEPT = 4


def found_fleet(fleet: Fleet) -> None:
    _append_rows(fleet, "patients", 1000)
    add_rows(fleet)
    hub = fleet.hub.found()
    shutil.copytree(hub.identity_dir / "operator", fleet.root_key_file.parent)
    shops = [fleet.sites[name] for name in FOUNDERS[1:] if name in fleet.sites]
    for shop in shops:
        shop.cli("join", token_for(hub, shop.name))
        shop.start()
    _add_admin(fleet)
    fleet.token = _create_token(fleet, "till")
    _push(fleet, "far", 7, 7, "--sites", "shop-1,shop-3")
    if fleet.has_backups:
        _push(fleet, "central", 5, 5, "--sites", "hub")
        _push(fleet, "triage", 1, 1, "--everywhere")
    roll_out(fleet, "--everywhere")
    fleet.as_admin("apply", "-", "--yes", text=CATALOG)
    wait_for(lambda: hub.alive() == fleet.sites.keys() & FOUNDERS, START_S_MAX, "the shops have started")
    (hub.folder / "model.py").write_text(CODE)
    job = _submit(fleet, STANDING_JOB)
    fleet.standing_job = job["id"]
    for site in fleet.with_data:
        wait_for(lambda site=site: site.cli("code", "show", job["code"]), START_S_MAX, "the code has arrived")
        site.cli("code", "approve", job["code"])


def roll_out_trained_versions(fleet: Fleet) -> None:
    """From now on, the versions of the standing job go through waves, at the sites that know such jobs."""
    sites = json.dumps([name for name in fleet.sites if name not in RELEASED])
    deployment = f'[deployment.risk]\nversion = "{fleet.standing_job}.1"\nsites = {sites}\n'
    fleet.as_admin("apply", "-", "--yes", text=f"{deployment}rollout = {{ waves = [30], observe_s = 2 }}\n")


# --- milestones ----------------------------------------------------------------------------------
def add_second_hub(fleet: Fleet) -> None:
    fleet.sites["hub-2"].join(fleet.hub)
    wait_for(lambda: "hub-2" in fleet.hub.alive(), START_S_MAX, "the hubs meet")
    fleet.with_root_key("issuer", "add", "hub-2")


def restore_hub(fleet: Fleet) -> None:
    """The backup is made last, so that no audit entry may be missing."""
    hub = fleet.hub
    words = str(hub.folder / f"{fleet.count('backups')}.backup"), "--passphrase-file", str(hub.folder / "passphrase")
    hub.stop()
    hub.cli("backup", *words)
    for former in hub.state_dir.glob("replaced-*"):  # the last restore has left the old database to the operator
        shutil.rmtree(former)
    hub.cli("restore", *words, "--replace")
    hub.start().wait_ready()
    wait_for(lambda: hub.alive() == set(fleet.sites), START_S_MAX, "the shops are back")


def enrol_shop(fleet: Fleet) -> None:
    shop = fleet.sites["shop-6"]
    key = fleet.as_admin("enrol", "key", "create", "shop", "--region=south", "--tier=edge", "--jurisdiction=DE")
    with ThreadPoolExecutor(1) as thread:
        joined = thread.submit(shop.cli, "join", key.strip())
        waiting = wait_for(lambda: fleet.hub.json("enrol", "list")["machines"], 60, "the machine asks")
        fleet.as_admin("enrol", "accept", waiting[0]["machine"][:12], "--name", shop.name)
        joined.result()
    shop.start().wait_ready()


def upgrade_shop(fleet: Fleet) -> None:
    shop = next(fleet.sites[name] for name in RELEASED if fleet.sites[name].program)
    if shop.process:
        shop.upgrade()
    else:
        del shop.program


def close_shop(fleet: Fleet) -> None:
    fleet.sites[SEASONAL].stop()


def reopen_shop(fleet: Fleet) -> None:
    fleet.sites[SEASONAL].start().wait_ready()


# --- routine -------------------------------------------------------------------------------------
def roll_out(fleet: Fleet, *options: str) -> None:
    """Version N of the model multiplies by N, so each answer shows whether it is right."""
    version = fleet.count("versions")
    _push(fleet, "scale", version, version, *options)
    fleet.good_version = str(version)
    fleet.versions.append(str(version))
    while len(fleet.versions) > VERSIONS_KEPT:
        fleet.as_admin("model", "retire", f"scale:{fleet.versions.pop(0)}", "--yes")


def roll_out_wrong_version(fleet: Fleet) -> None:
    """It fails its golden question, and so must never answer."""
    version = fleet.count("versions")
    _push(fleet, "scale", version, -version)
    fleet.versions.append(str(version))


def change_settings(fleet: Fleet) -> None:
    shares = [f"till={fleet.count('settings') + 1}"]
    fleet.as_admin("apply", "-", "--yes", text=SETTINGS.format(shares=json.dumps(shares)))
    fleet.shares = shares


def add_rows(fleet: Fleet) -> None:
    """Enough for the next cycle of the standing job."""
    _append_rows(fleet, "visits", 120)
    fleet.count("new rows")


def train_privately(fleet: Fleet) -> None:
    fleet.private_jobs.append(_submit(fleet, PRIVATE_JOB)["id"])


def replace_admin(fleet: Fleet) -> None:
    """The person who has signed everything so far leaves."""
    leaving = fleet.admins[-1]
    _add_admin(fleet)
    fleet.as_admin("app", "token", "revoke", leaving["name"], "--fleet")
    fleet.with_root_key("admin", "remove", leaving["admin"], "--admin-key", fleet.admins[-1]["file"])


def _add_admin(fleet: Fleet) -> None:
    name = f"person-{fleet.count('admins')}"
    person = fleet.hub.json("admin", "key", "--out", str(fleet.hub.folder / name)) | {"name": name}
    fleet.with_root_key("admin", "add", person["public"])
    fleet.admins.append(person)
    person["token"] = _create_token(fleet, name)


def _create_token(fleet: Fleet, name: str) -> str:
    scopes = ("--scope=infer:*", "--scope=events:*")
    return json.loads(fleet.as_admin("app", "token", "create", name, *scopes, "--fleet", "--json"))["token"]


def _push(fleet: Fleet, name: str, version: int, factor: int, *options: str) -> None:
    file, golden = fleet.hub.folder / "model.onnx", fleet.hub.folder / "golden.json"
    model = onnx.parser.parse_model(SCALE % factor)
    model.graph.node[0].doc_string = fleet.rng.randbytes(MODEL_BYTES // 2).hex()
    onnx.save(model, file)
    golden.write_text(json.dumps({"inputs": [tensor("x", 1, 2)], "outputs": [tensor("y", version, 2 * version)]}))
    named = (f"--name={name}", f"--version={version}", f"--golden={golden}")
    fleet.as_admin("model", "push", str(file), *named, "--no-check", "--no-wait", *options)


def _submit(fleet: Fleet, keys: str) -> dict:
    (file := fleet.hub.folder / "job.toml").write_text(JOB + keys)
    return json.loads(fleet.as_admin("job", "submit", str(file), "--json"))


def _append_rows(fleet: Fleet, dataset: str, rows: int) -> None:
    for site in fleet.with_data:
        with (site.folder / f"{dataset}.csv").open("a") as file:
            file.write("" if file.tell() else "age,ill\n")
            file.writelines(f"{age:.4f},{age > 50:d}\n" for age in (fleet.rng.gauss(50, 12) for _ in range(rows)))
