"""Adds an adapter of peft to the model."""

from collections.abc import Mapping
from typing import Any

from peft import LoraConfig, get_peft_model


def with_lora(model: Any, settings: Mapping[str, Any]) -> Any:
    """Return the model with its weights frozen, and an adapter in float32."""
    adapter = LoraConfig(
        task_type="CAUSAL_LM",
        r=settings["lora_rank"],
        lora_alpha=settings["lora_alpha"] or 2 * settings["lora_rank"],
        lora_dropout=settings["lora_dropout"],
        target_modules=list(settings["lora_targets"]) or "all-linear",
    )
    wrapped = get_peft_model(model, adapter)
    for target in settings["lora_targets"]:  # peft is content if any of them matches
        if not any(f".{name}".endswith(f".{target}") for name in wrapped.targeted_module_names):
            raise ValueError(f"lora_targets has {target!r}, which is no layer of the model; correct it")
    return wrapped
