"""Default limits follow the site and the model; only what surely cannot fit is refused."""

from dataclasses import replace

import pytest

from agent.config.sections.training import CodeSection
from agent.config.settings import SiteSettings
from agent.config.shown_settings import shown_settings
from agent.daemon.jobs.trainer_settings import _code_limits
from agent.drivers.training.code_resource_monitor import LIMITS
from agent.drivers.training.model_limits import (
    DERIVED_LIMITS,
    SiteRoom,
    address_limit,
    at_site,
    check_can_travel,
    check_gpus,
    file_size_limit,
    for_model,
)
from agent.logic.bundles.error_summary import summary_of
from agent.logic.training.trainer_messages import AttemptFailed, ModelSize

GIB, VALUES = 1 << 30, 8_030_000_000
LLAMA = ModelSize(VALUES, VALUES, VALUES, 2 * VALUES)
LORA = ModelSize(70 * 10**9, 10**8, 10**8, 4 * 10**8)


def limits_of(size, memory=256 * GIB, free=2000 * GIB, base=0, round_s=0.0, *, is_private=False, **settings):
    limits = at_site(_code_limits(CodeSection(**settings)), memory, has_private_data=is_private)
    return for_model(limits, size, base, free, round_s)


def test_a_large_site_takes_8_billion_parameters_without_settings():
    assert _code_limits(CodeSection()) == DERIVED_LIMITS
    limits = limits_of(LLAMA)
    room = SiteRoom(limits, None)
    check_can_travel(LLAMA)
    room.check_values(VALUES)
    room.check_training(LLAMA)
    room.check_files(VALUES, 2000 * GIB)
    assert min(limits.update_bytes, limits.disk_bytes, file_size_limit(limits)) > 3 * 4 * VALUES
    assert (limits.memory_bytes, limits.request_s) == (192 * GIB, 86_400)


def test_no_default_is_below_the_released_one():
    limits = limits_of(ModelSize(), memory=GIB, free=0)
    assert replace(limits, derived=frozenset(), assured_memory_bytes=None, assured_disk_bytes=None) == LIMITS


def test_settings_win():
    limits = limits_of(LLAMA, round_s=600.0, minutes=1.0, memory_mib=300, disk_mib=20, update_mib=10)
    assert (limits.request_s, limits.memory_bytes, limits.disk_bytes) == (60, 300 << 20, 20 << 20)
    assert limits.update_bytes == file_size_limit(limits) == 10 << 20
    assert address_limit(limits, GIB) == 300 << 20


def test_the_disk_keeps_room_and_a_timed_round_gets_its_time():
    assert limits_of(LLAMA, free=100 * GIB).disk_bytes == 96 * GIB
    assert limits_of(ModelSize(), round_s=7200.0).request_s == 10_800


def test_a_mapped_base_of_140_gb_is_no_memory_but_is_not_merged():
    limits = limits_of(LORA, base=140 * 10**9, memory_mib=8000)
    room = SiteRoom(limits, None)
    room.check_training(LORA)
    assert address_limit(limits, 140 * 10**9) > 140 * 10**9
    assert not room.can_merge(LORA, 2000 * GIB)
    assert room.can_merge(replace(LORA, values=10**9), 2000 * GIB)
    assert not room.can_merge(replace(LORA, values=10**9), 7 * GIB)


@pytest.mark.parametrize(
    ("settings", "trainer_bytes", "check", "told"),
    [
        ({}, None, lambda room: room.check_values(2 * VALUES), "29.9 GiB of memory.*24.0 GiB; set .*memory_mib"),
        ({}, None, lambda room: room.check_training(LLAMA), "8.03 billion trained .* gradients take at least 29.9 GiB"),
        ({}, GIB, lambda room: room.check_training(LLAMA), r"grants 1.0 GiB; raise \[training\] memory_bytes"),
        ({}, None, lambda room: room.check_merge(LLAMA), "publishing .* 29.9 GiB .* leave out publish"),
        ({"disk_mib": 1024}, None, lambda room: room.check_files(VALUES, 99 * GIB), "1.0 GiB; raise .* disk_mib"),
        ({"is_private": True}, None, lambda room: room.check_files(VALUES, 99 * GIB), "200.0 MiB; raise .* update_mib"),
        ({}, None, lambda room: room.check_files(VALUES, 31 * GIB), "29.9 GiB, and 31.0 GiB are free"),
        ({}, None, lambda _: check_gpus(LLAMA, 24 * GIB), "29.9 GiB of GPU memory, and the job can use 24.0 GiB"),
        ({}, None, lambda room: room.check_files(VALUES, 9 * GIB), "29.9 GiB, and 9.0 GiB are free"),
    ],
)
def test_a_site_that_is_too_small_tells_others_the_figures_and_the_fix(settings, trainer_bytes, check, told):
    with pytest.raises(AttemptFailed, match=told) as raised:
        check(SiteRoom(limits_of(LLAMA, memory=32 * GIB, **settings), trainer_bytes))
    assert (summary_of(raised.value), raised.value.cause) == (str(raised.value), "site")


def test_a_model_that_no_site_could_exchange_is_the_fault_of_its_code():
    with pytest.raises(AttemptFailed, match="70 billion parameters, and the limit is 16 billion") as raised:
        check_can_travel(replace(LORA, shared_values=LORA.values))
    assert raised.value.cause == "code"


def test_a_private_dataset_keeps_the_released_limit_of_files_in_the_kernel():
    limits = limits_of(LLAMA, is_private=True)
    assert limits.update_bytes == file_size_limit(limits) == 200 << 20


def test_only_what_is_derived_is_lent():
    derived, given = limits_of(LLAMA), limits_of(LLAMA, memory_mib=90_000, disk_mib=90_000)
    assert (derived.assured_memory_bytes, derived.assured_disk_bytes) == (4000 << 20, 500 << 20)
    assert (given.assured_memory_bytes, given.assured_disk_bytes) == (None, None)


def test_unset_limits_are_shown_as_the_released_numbers():
    shown = shown_settings(SiteSettings())["training"]["code"]
    assert [repr(shown[key]) for key in ("minutes", "memory_mib", "disk_mib", "update_mib")] == [
        "60.0",
        "4000",
        "500",
        "200",
    ]


def test_frozen_parameters_take_room_in_the_gpus_but_have_no_gradients():
    size = replace(LORA, frozen_bytes=140 * 10**9)
    check_gpus(size, 141 * 10**9)
    check_gpus(size, 0)
    with pytest.raises(AttemptFailed, match="70 billion parameters and the gradients of 100 million"):
        check_gpus(size, 80 * GIB)
