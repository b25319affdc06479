from pathlib import Path

import pytest

from agent.drivers.hardware.profile_files import load_profiles, shipped_dir
from agent.drivers.hardware.sysfs_facts import read_facts
from agent.drivers.hardware.temperatures import Thermometer, hottest_c
from agent.foundation.errors import ConfigError
from agent.logic.hardware.facts import Fact, Facts
from agent.logic.hardware.runtime_settings import Hardware, judge_hardware, usable_cores

RECORDED = Path(__file__).parents[3] / "recorded"
PROFILES = load_profiles([shipped_dir()])


def hardware(tree: str, *more: Fact, wanted: str = "auto") -> Hardware:
    facts = Facts.of([*read_facts(RECORDED / tree), *more])
    return judge_hardware(facts, PROFILES, wanted)


def test_each_recorded_machine_is_recognised() -> None:
    assert {tree.name: hardware(tree.name).profile for tree in RECORDED.iterdir() if (tree / "proc").is_dir()} == {
        "jetson-orin-nx-16g": "jetson-orin-nx-16g",
        "raspberry-pi-5-8g": "raspberry-pi-5-8g",
        "x86-server-l4": "x86-server-nvidia-l4",
        "virtual-machine": "x86-server-intel",
        "old-pc": "generic",
        "jetson-agx-orin": "jetson-agx-orin",
        "jetson-orin-nano": "jetson-orin-nano",
        "jetson-thor": "jetson-thor",
        "dgx-spark": "dgx-spark",
        "raspberry-pi-4-4g": "raspberry-pi-4",
        "rock-5b": "rockchip-rk3588",
        "x86-server-l40s": "x86-server-nvidia-l40s",
        "x86-server-h200": "x86-server-nvidia-h100",
        "x86-server-epyc": "x86-server-amd",
    }


def test_the_reason_names_what_was_seen() -> None:
    found = hardware("jetson-orin-nx-16g")
    assert "dt_compatible 'nvidia,p3768-0000+p3767-0000'" in found.why
    assert "memory_min_gib 14 (it is 15.2)" in found.why


def test_a_server_whose_gpu_driver_does_not_answer_is_told() -> None:
    found = hardware("x86-server-l4")
    assert found.providers[0] == "CUDAExecutionProvider"
    assert any("gpu_driver is unknown" in told for told in found.findings)
    newer = hardware("x86-server-l4", Fact("gpu.driver", "580.65.06"))
    assert newer.findings == ()
    older = hardware("x86-server-l4", Fact("gpu.driver", "575.57.08"))
    assert "gpu_driver is older: found 575.57.08" in older.findings[0]


def test_an_unknown_machine_with_a_gpu_gets_cuda() -> None:
    found = hardware("virtual-machine", Fact("gpu.count", 1))
    assert found.profile == "generic-nvidia"
    assert found.providers == ("CUDAExecutionProvider", "CPUExecutionProvider")


def test_another_jetson_has_the_providers_of_its_kind() -> None:
    found = hardware("virtual-machine", Fact("dt.compatible", ("nvidia,p2888-0001", "nvidia,tegra194")))
    assert found.profile == "generic-jetson"
    assert found.providers[:2] == ("TensorrtExecutionProvider", "CUDAExecutionProvider")


def test_a_server_with_two_kinds_of_gpus_is_described_by_the_stronger() -> None:
    found = hardware("x86-server-l4", Fact("pci.ids", ("10de:27b8", "10de:2330")))
    assert found.profile == "x86-server-nvidia-h100"


def test_limits_count_from_what_the_driver_tells() -> None:
    def hottest(tree: str) -> float | None:
        thermal = hardware(tree).thermal
        assert thermal is not None
        readings = Thermometer(RECORDED / tree).read()
        return hottest_c(readings, thermal.zones, is_relative=thermal.is_relative)

    assert hottest("jetson-agx-orin") == 51.0 - 99.0
    assert hottest("rock-5b") == 48.0 - 85.0
    assert hottest("x86-server-l40s") == 58.0 - 100.0
    assert hottest("x86-server-epyc") is None, "its driver tells no limit"
    assert hottest("raspberry-pi-4-4g") == 48.2


def test_a_machine_whose_gpus_are_hidden_serves_from_the_cpu() -> None:
    facts = Facts.of([*read_facts(RECORDED / "virtual-machine"), Fact("gpu.count", 2)])
    hidden = judge_hardware(facts, PROFILES, visible="")
    assert (hidden.gpus, hidden.providers) == ((), ("CPUExecutionProvider",))
    assert judge_hardware(facts, PROFILES, visible="1").gpus == ("1",)
    assert judge_hardware(facts, PROFILES).gpus == ("0", "1")


def test_a_machine_that_tells_nothing_is_generic_and_still_works(tmp_path: Path) -> None:
    found = judge_hardware(Facts.of(read_facts(tmp_path)), ())
    assert found.profile == "generic"
    assert found.providers == ("CPUExecutionProvider",)
    assert found.capacity == 1.0
    assert (found.inference_threads, found.training_threads) == (1, 1)


def test_a_named_profile_is_taken_and_a_wrong_name_is_refused() -> None:
    assert hardware("old-pc", wanted="raspberry-pi-5-8g").inference_threads == 3
    with pytest.raises(ConfigError, match="no hardware profile 'raspberry'"):
        hardware("old-pc", wanted="raspberry")


def test_one_run_gets_the_physical_cores_that_the_site_may_use() -> None:
    machine = [Fact("cpu.usable", 32), Fact("cpu.cores", 16)]
    limited = [*machine, Fact("cgroup.cores", 4.5)]
    found = [judge_hardware(Facts.of(facts), ()) for facts in ([], machine, limited)]
    assert [settings.run_threads for settings in found] == [1, 16, 4]


def test_a_quota_of_the_control_group_cuts_the_cores() -> None:
    def cores(*facts: Fact) -> int:
        return usable_cores(Facts.of(facts))

    assert cores() == 1
    assert cores(Fact("cpu.processors", 8)) == 8
    assert cores(Fact("cpu.processors", 8), Fact("cpu.usable", 4)) == 4
    assert cores(Fact("cpu.usable", 4), Fact("cgroup.cores", 2.5)) == 2
    assert cores(Fact("cpu.usable", 4), Fact("cgroup.cores", 0.5)) == 1


def test_a_sites_weight_grows_with_its_cores_and_gpus():
    def weight(cores, gpus, visible=None):
        facts = Facts.of([Fact("cpu.usable", cores), Fact("gpu.count", gpus)])
        return judge_hardware(facts, PROFILES, visible=visible).capacity

    table = [[weight(cores, gpus) for gpus in range(9)] for cores in (2, 32, 128, 256)]
    assert all([*line] == sorted({*line}) for line in (*table, *zip(*table, strict=True)))
    assert (weight(2, 1), weight(128, 8, ""), weight(128, 8, "3")) == (50, 128, weight(128, 1))
    assert weight(8, 1, ",".join(f"MIG-{n}" for n in range(7))) == pytest.approx(50)


def test_the_quota_of_a_slice_limits_the_cores(tmp_path):
    for folder in ("proc/self", "sys/fs/cgroup/slice/unit"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "proc/self/cgroup").write_text("0::/slice/unit\n")
    (tmp_path / "sys/fs/cgroup/slice/unit/cpu.max").write_text("max 100000\n")
    (tmp_path / "sys/fs/cgroup/slice/cpu.max").write_text("800000 100000\n")
    assert usable_cores(Facts.of([*read_facts(tmp_path), Fact("cpu.usable", 128)])) == 8
