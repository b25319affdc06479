"""Reads what distinguishes this machine from a clone with the same disk, and describes the machine to an admin."""

import socket
from pathlib import Path

import psutil

from agent.drivers.hardware.detect import read_machine
from agent.drivers.hardware.sysfs_facts import text_of
from agent.logic.identity.enrolment.requests import FACT_CHARS_MAX, HARDWARE_CHARS_MAX, MachineDescription

SERIAL_FILES = (
    "sys/class/dmi/id/product_serial",
    "sys/class/dmi/id/board_serial",
    "sys/firmware/devicetree/base/serial-number",
)
NO_SERIALS = ("default string", "not specified", "none", "n/a", "system serial number", "to be filled by o.e.m.")
"""Placeholders that manufacturers leave in the field for the serial number."""


def hardware_addresses() -> tuple[str, ...]:
    """MAC addresses of the network cards; in a container, of its virtual ones.

    Unlike serial numbers, every user may read them, every machine has them, and hypervisors change them in a clone.
    Bridges do not count, because systemd derives their addresses from a file on the disk.
    """
    found = {
        name: address.address
        for name, addresses in psutil.net_if_addrs().items()
        for address in addresses
        if address.family == psutil.AF_LINK and address.address.strip("0:")
    }
    cards = [name for name in found if Path("/sys/class/net", name, "device").exists()]
    return tuple(found[name] for name in sorted(cards or found))


def describe_machine(root: Path = Path("/")) -> MachineDescription:
    """Serial number and hardware; blocks as ``read_machine`` does."""
    facts, _ = read_machine(root)
    serials = ((text_of(root / name) or "").strip("\0 ") for name in SERIAL_FILES)
    serial = next((number for number in serials if number.strip("0") and number.lower() not in NO_SERIALS), "")
    maker = " ".join(filter(None, map(facts.text, ("dmi.sys_vendor", "dmi.product_name"))))
    memory = facts.values.get("memory.bytes")
    parts = (
        facts.text("dt.model") or maker,
        f"{memory / 2**30:.0f} GiB" if isinstance(memory, int) else "",
        facts.text("cpu.model"),
        facts.text("gpu.names"),
    )
    return MachineDescription(
        serial[:FACT_CHARS_MAX],
        next(iter(hardware_addresses()), "")[:FACT_CHARS_MAX],
        socket.gethostname()[:FACT_CHARS_MAX],
        ", ".join(filter(None, parts))[:HARDWARE_CHARS_MAX],
    )
