"""The page docs/configuration.md: every setting with its default and meaning, from its declaration.

``python -m agent.config.reference docs/configuration.md`` writes it anew; a test compares them.
"""

from typing import Any

from agent.config.declarations import ANY, entries
from agent.config.example import describe_section, print_or_write
from agent.config.live_settings import is_live
from agent.foundation.setting_declaration import ANY_ADMIN, DELEGATED, FILE_ONLY, AtLeast, declaration_of
from agent.foundation.toml_reading import Between, keys_of

_HEAD = """\
# Configuration

A site reads one TOML file when it starts: `/etc/atoll/atoll.toml`, or the file given with `--config`.
What it leaves unset, admins can set [for the cluster](operate/fleet-settings.md).
`atoll init` and `atoll join` write it. Every key has a default, so an empty file is a valid one. The file
`agent/config/example.toml` holds every key with its meaning, ready to be copied.

Reading is strict: an unknown key, a value of the wrong type or out of its range stops the start, and **all** problems
of the file are told at once, each with its line and, for a mistyped key, the nearest known one:

    atoll.toml has 2 problems;
      line 2: unknown key 'site.nme'; did you mean 'name'?
      line 6: listen.mesh_port is 70000; it must be from 1 to 65535

Keys marked *Reloadable* change with `atoll reload`, the others at the next start ([how](operate/reload.md)). Admins can
set a key for the cluster, unless it is marked *Own file only*, or *Needs delegation* and the site does not
[delegate](operate/fleet-settings.md#what-a-site-delegates) it.

Sizes are in bytes, times in seconds. The jurisdiction, region, tier and roles of a site are not here: they are in its
certificate, which an issuer of the cluster signed.
"""

_TAIL = """\
## Where things are

| what | path |
|---|---|
| keys and certificates (mode 0700) | `<state_dir>/identity` |
| database | `<state_dir>/atoll.db` |
| usage of applications | `<state_dir>/usage.db` |
| history of requests and load | `<state_dir>/history.db` |
| models, parameters, updates | `<state_dir>/blobs` |
| files of training jobs | `<state_dir>/jobs` |
| samples of datasets that collect | `<state_dir>/samples` |
| admin socket | `<runtime_dir>/agent.sock` |

## Hardware profiles

A profile is a TOML file that says how a kind of machine is recognised and how the agent treats it. The shipped ones are
in `firmware_profiles`; files in `hardware.profiles_dir` are added to them. All given conditions of `[match]` must hold;
the profile with the weightiest conditions wins (a board's own name counts more than a GPU, a GPU more than a vendor, a
vendor more than an amount of memory). Of two that match equally well, the one with more `capacity` wins; if that is
equal too, set `hardware.profile`. A machine that no profile describes is `generic`: it serves on the CPU.

`capacity` is the weight with which a site attracts replicas, in cores of a server; by default, the cores that the agent
may use. In a profile for NVIDIA's GPUs it counts for each usable GPU, and each core beyond 20 adds 1.

`atoll hw` lists what is known of a machine, by the names that `fact` takes. A profile of your own, in
`hardware.profiles_dir`:

```toml
schema = 1
name = "attic-box"
title = "Fanless box in the attic"

[match]                              # all keys: dt_compatible, dmi_sys_vendor, dmi_product_name, dmi_board_name,
dmi_product_name = ["NUC12*"]        # cpu_architecture, cpu_model, cpu_flags, pci_ids, gpu_names, gpus_min, has_no_gpu,
                                     # memory_min_gib, memory_max_gib, is_manual (only by `hardware.profile`)

[thermal]
zones = ["coretemp"]                 # as in /sys/class/hwmon/*/name or /sys/class/thermal/*/type; "nvidia" for GPUs
warn_c = 80                          # degrees Celsius, or with is_relative = true counted from the part's own limit: -5
throttle_c = 88
stop_c = 95
hysteresis_c = 5

[baseline.bios]
fact = "dmi.bios_version"
min = "0064"
blocked = ["0065*"]
```
"""


_MARKS = {ANY_ADMIN: "", DELEGATED: "*Needs delegation.*", FILE_ONLY: "*Own file only.*"}


def reference() -> str:
    """The whole page."""
    sections = (_section(entry.name.replace(ANY, "NAME"), entry.part) for entry in entries() if entry.part)
    return "\n".join([_HEAD, *sections, _TAIL])


def _section(name: str, part: type[Any]) -> str:
    text, keys = describe_section(part)
    lines = [f"## [{name}]", "", text, "", "| key | default | meaning |", "|---|---|---|"]
    for key in keys:
        declared = keys_of(part)[key.name]
        sentences = (
            key.text,
            *(_bounds(note) for note in declared.notes if isinstance(note, Between)),
            "*Reloadable.*" if is_live(f"{name}.{key.name}") else "",
            _MARKS[declaration_of(declared.entry).set_by],
        )
        default = f"`{key.value}`" if key.has_default else ""
        lines.append(f"| `{key.name}` | {default} | {' '.join(filter(None, sentences))} |")
    return "\n".join(lines) + "\n"


def _bounds(bounds: Between) -> str:
    if isinstance(bounds, AtLeast):
        return f"At least {_number(bounds.low)}." if bounds.low else ""
    return f"From {_number(bounds.low)} to {_number(bounds.high)}."


def _number(value: float) -> str:
    return f"{int(value):,}" if value == int(value) else f"{value:g}"


if __name__ == "__main__":
    print_or_write(reference)
