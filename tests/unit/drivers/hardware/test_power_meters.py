import os
import shutil
from pathlib import Path

import pytest

from agent.drivers.hardware.power_meters import PowerReader, why_unknown

RECORDED = Path(__file__).parents[3] / "recorded"


def write(root: Path, **files: object) -> None:
    for name, content in files.items():
        path = root / "sys/class" / name.replace("__", "/")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{content}\n")


def test_a_machine_that_tells_nothing_has_no_draw(tmp_path: Path) -> None:
    assert PowerReader(tmp_path).draw_w(1.0) is None


def test_the_meter_of_the_whole_machine_is_read(tmp_path: Path) -> None:
    write(tmp_path, hwmon__hwmon0__name="power_meter", hwmon__hwmon0__power1_average=180_500_000)
    write(tmp_path, hwmon__hwmon1__name="nvme", hwmon__hwmon1__power1_input=940_000_000)
    assert PowerReader(tmp_path).draw_w(1.0) == 180.5
    assert PowerReader(RECORDED / "x86-server-l4").draw_w(1.0) == 412.0
    assert PowerReader(RECORDED / "jetson-orin-nx-16g").draw_w(1.0) == pytest.approx(12.096)


def recorded_draw(machine: str, tmp_path: Path, used_uj: dict[str, int]) -> float | None:
    """Watts on average over ten seconds in which the counters rise by so much."""
    shutil.copytree(RECORDED / machine / "sys/class/powercap", tmp_path / "sys/class/powercap")
    if machine == "laptop-graphics-card":
        shutil.copytree(RECORDED / machine / "sys/class/hwmon", tmp_path / "sys/class/hwmon")
    reader = PowerReader(tmp_path)
    assert reader.draw_w(100.0) is None
    for zone, used in used_uj.items():
        counter = tmp_path / "sys/class/powercap" / zone / "energy_uj"
        counter.write_text(str(int(counter.read_text()) + used))
    return reader.draw_w(110.0)


def test_a_graphics_card_is_not_the_machine_and_the_platform_holds_its_package(tmp_path: Path) -> None:
    used = {"intel-rapl:0": 400_000_000, "intel-rapl:0:0": 300_000_000, "intel-rapl:1": 600_000_000}
    assert recorded_draw("laptop-graphics-card", tmp_path, used) == 60.0 + 35.0


def test_a_platform_counter_that_stands_still_is_not_believed(tmp_path: Path) -> None:
    used = {"intel-rapl:0": 400_000_000}
    assert recorded_draw("laptop-graphics-card", tmp_path, used) == 40.0 + 35.0


def test_memory_counts_beside_its_package(tmp_path: Path) -> None:
    used = {"intel-rapl:0": 900_000_000, "intel-rapl:0:0": 100_000_000, "intel-rapl:1": 500_000_000}
    assert recorded_draw("x86-server-l4", tmp_path, used) == 150.0


def test_the_input_rail_of_a_jetson_is_volts_times_amperes(tmp_path: Path) -> None:
    rails = {"1": ("VDD_IN", 5040, 2400), "2": ("VDD_CPU_GPU_CV", 5040, 900)}
    for channel, (label, millivolts, milliamperes) in rails.items():
        write(
            tmp_path,
            **{
                f"hwmon__hwmon3__in{channel}_label": label,
                f"hwmon__hwmon3__in{channel}_input": millivolts,
                f"hwmon__hwmon3__curr{channel}_input": milliamperes,
            },
        )
    assert PowerReader(tmp_path).draw_w(1.0) == pytest.approx(12.096)


def test_energy_counters_give_the_mean_since_the_last_reading(tmp_path: Path) -> None:
    def counters(first: int, second: int) -> None:
        for package, used_uj in enumerate((first, second)):
            path = tmp_path / f"sys/class/powercap/intel-rapl:{package}"
            path.mkdir(parents=True, exist_ok=True)
            (path / "energy_uj").write_text(f"{used_uj}\n")
        part = tmp_path / "sys/class/powercap/intel-rapl:0:0"
        part.mkdir(exist_ok=True)
        (part / "energy_uj").write_text("999999999999\n")

    reader = PowerReader(tmp_path)
    counters(1_000_000, 5_000_000)
    assert reader.draw_w(10.0) is None
    counters(101_000_000, 55_000_000)
    assert reader.draw_w(15.0) == 30.0
    counters(201_000_000, 1)  # wrapped round: left out this time
    assert reader.draw_w(20.0) == 20.0


def test_why_nothing_is_known_names_the_counter_that_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "neither" in why_unknown(tmp_path)
    assert why_unknown(RECORDED / "x86-server-l4") == ""
    assert why_unknown(RECORDED / "laptop-graphics-card") == ""
    monkeypatch.setattr(os, "access", lambda path, _: path.name != "energy_uj")
    assert why_unknown(RECORDED / "x86-server-l4") == "", "its meter tells"
    assert "intel-rapl:0/energy_uj" in why_unknown(RECORDED / "laptop-graphics-card")


@pytest.mark.parametrize("text", ["", "watts", "-5", "9" * 30, "900000000000000"])
def test_a_meter_that_says_nonsense_is_not_believed(text: str, tmp_path: Path) -> None:
    write(tmp_path, hwmon__hwmon0__name="power_meter", hwmon__hwmon0__power1_input=text)
    assert PowerReader(tmp_path).draw_w(1.0) is None
