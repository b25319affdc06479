"""What a machine tells an admin about itself."""

from pathlib import Path

from agent.drivers.hardware.machine_identity import describe_machine


def machine(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def test_a_pc_whose_maker_left_the_serial_number_empty(tmp_path: Path) -> None:
    dmi = {
        "product_serial": "To Be Filled By O.E.M.\n",
        "board_serial": "B7\n",
        "sys_vendor": "ASRock",
        "product_name": "N100",
    }
    files = {f"sys/class/dmi/id/{name}": text for name, text in dmi.items()}
    found = describe_machine(machine(tmp_path, files | {"proc/meminfo": "MemTotal: 8388608 kB\n"}))
    assert (found.serial, found.hardware) == ("B7", "ASRock N100, 8 GiB")


def test_a_board_with_a_device_tree(tmp_path: Path) -> None:
    tree = {"serial-number": "1421022\0", "compatible": "nvidia,p3737\0", "model": "J" * 300}
    files = {f"sys/firmware/devicetree/base/{name}": text for name, text in tree.items()}
    found = describe_machine(machine(tmp_path, files))
    assert (found.serial, found.hardware) == ("1421022", "J" * 160)
