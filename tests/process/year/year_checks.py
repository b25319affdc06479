"""What must hold all year. Each check is a pure function of observations, and yields its violations."""

import re
from collections import Counter
from itertools import pairwise, takewhile

SAMPLES_MIN = 12
"""A shorter run is still filling its caches, and says nothing about growth."""
GROWTH_MAX = {"memory": 2 << 20, "files": 3, "disk": 1 << 20}
"""Noise between two quarters of a run, in bytes or files."""
BLIND_LOOKS = 4
"""Looks in a row, a second apart. Fewer may fall between the loading of a model and the stream's next try."""


def blind_stream(looks: list[tuple[str, list[str]]]):
    """Each look has the stream's complaint about its model, if any, and the usable versions at its site."""
    blind = len(list(takewhile(all, reversed(looks))))
    if blind == BLIND_LOOKS:  # once for each time that it goes blind
        yield "{}, although the site has the versions {}".format(*looks[-1])


def wrong_answer(model: str, number: int, answer: dict):
    version = int(answer["model_version"])
    if (answer["model_name"], answer["outputs"][0]["data"]) != (model, [version, version * number]):
        yield f"{model} was asked for {number}: {answer}"


def wrong_events(heard: list[dict], crashes: int = 0):
    """Each reading is 1 and a number that grows, which the model multiplies by its version.

    After each crash, the site may answer its last readings again, as it may not have noted that it was done.
    """
    readings = []
    for event in heard:
        ((factor, product),) = event["answer"]
        if factor != int(event["version"]) or product % factor:
            yield f"wrong answer in {event}"
        else:
            readings.append((event["id"], product / factor))
    for earlier, later in pairwise(readings):
        if later[1] <= earlier[1] and later[0] > earlier[0] and crashes:
            crashes -= 1
        elif later[0] <= earlier[0] or later[1] <= earlier[1]:
            yield f"id and reading {later} follow {earlier}"


def lost_events(acknowledged: list[dict], found: list[dict]):
    """An event may come twice, but its id never belongs to another."""
    by_id = {}
    for event in found:
        if by_id.setdefault(event["id"], event) != event:
            yield f"two events have the id {event['id']}"
    if lost := [event for event in acknowledged if by_id.get(event["id"]) != event]:
        yield f"{len(lost)} events are lost, first {lost[0]}"


def lost_audit_entries(before: list[dict], now: list[dict]):
    if now[: len(before)] != before:
        yield f"the {len(now)} entries do not begin with the {len(before)} earlier ones"


def unaudited_requests(forwarded: list[str], audited: set[str]):
    if missing := [request for request in forwarded if request not in audited]:
        yield f"{len(missing)} forwarded requests have no entry, first {missing[0]}"


def lost_charges(before: dict[str, float], now: dict[str, float]):
    for name, amount in before.items():
        if now.get(name, 0) < amount:
            yield f"{name} is {now.get(name, 0)}, but should be at least {amount}"


def lost_items(backed_up: dict, found: dict):
    """The site may have more than its backup had."""
    return differences(backed_up, {key: found.get(key) for key in backed_up})


def lost_former_entries(backed_up: list[dict], found: list[dict]):
    if lost := {row["entry"] for row in backed_up} - {row["entry"] for row in found}:
        yield f"{len(lost)} of {len(backed_up)} audit entries from before the backup are lost"


def accepted_token(name: str, status: int):
    """A site that does not know yet whether the token is revoked may also say that it is unavailable."""
    if status not in (401, 503):
        yield f"the revoked token {name} gets {status}"


def returned_persons(erased: set[str], found):
    """``found``: the keys of samples, or the text of a file."""
    for person in sorted(erased):
        if person in found:
            yield f"the erased {person} is back"


def grown_budgets(before: dict[str, dict], now: dict[str, dict]):
    """A budget that is in doubt releases nothing, whatever it shows."""
    for dataset, former in before.items():
        budget = now.get(dataset, {"spent": 0, "is_in_doubt": False})
        if budget["spent"] < former["spent"] and not budget["is_in_doubt"]:
            yield f"{dataset} had spent epsilon {former['spent']}, and goes on from {budget['spent']}"


def surplus_backups(kept: int, backups: list[dict]):
    """``backups``: newest first. A holder also keeps the last one of each replaced machine.

    A damaged database begins another series, which must not displace the good one.
    """
    counts, seen = Counter(), set()
    for backup in backups:
        counts[backup["began_at"]] += 1
        copies = {(backup["site"], holder) for holder in backup["holders"]}
        is_last_of_replaced = backup["site"] != backups[0]["site"] and seen.isdisjoint(copies)
        seen |= copies
        if counts[backup["began_at"]] > kept and not is_last_of_replaced:
            yield f"{backup['holders']} still hold a backup although there are {kept} newer ones"


def differences(wanted: dict, found: dict):
    for key in sorted(wanted.keys() | found.keys()):
        if wanted.get(key) != found.get(key):
            yield f"{key} is {found.get(key)}, not {wanted.get(key)}"


def complaints(doctor: list[dict], excused=()):
    """``excused``: regular expressions."""
    for check in doctor:
        text = f"{check['check']}: {check['evidence']}"
        if not check["ok"] and not any(re.match(pattern, text) for pattern in excused):
            yield f"doctor says {text}"


def wrong_clock_pattern(names: list[str]) -> str:
    """Return a pattern for a complaint that only repeats what these sites say about their own clocks."""
    report = "its clock or its certificate is wrong; other sites cannot connect to its TCP port 7411 and 7412"
    return f"outbound calls: (({'|'.join(names)}): {report}(; )?)+$"


def crashed_workers(killed: int, log: str):
    ended = re.findall(r"(\S+ ended \(.*\)); it is started again", log)
    if len(ended) > killed:
        yield f"{killed} workers were killed, but {len(ended)} have ended: {ended[:3]}"


def tracebacks(log: str):
    for text, times in Counter(part[:2500] for part in log.split("Traceback")[1:]).most_common(2):
        yield f"{times} times: Traceback{text}"


def growth(resource: str, samples: list[int]):
    """The first quarter warms up. A leak grows from the second to the third, and again to the fourth.

    Garbage and retired models come and go, so a quarter counts with its lowest sample. A leak raises that one too.
    """
    if len(samples) >= SAMPLES_MIN:
        levels = [min(samples[len(samples) * at // 4 : len(samples) * (at + 1) // 4]) for at in (1, 2, 3)]
        if all(later - earlier > GROWTH_MAX[resource] for earlier, later in pairwise(levels)):
            yield f"{resource} keeps growing: {levels}"
