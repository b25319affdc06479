"""Loads a DETR whose ResNet was saved by timm, without needing timm.

This works because transformers has the same network under other names.

timm needs torchvision, which must match the build of PyTorch.
"""

import json
import re
from pathlib import Path
from typing import Any, Final

import transformers
from safetensors.torch import load_file

from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.pipelines.workers.export.original import load_model

_BASIC: Final = {"layer_type": "basic", "hidden_sizes": [64, 128, 256, 512]}
RESNETS: Final[dict[str, dict[str, Any]]] = {
    "resnet18": {"depths": [2, 2, 2, 2], **_BASIC},
    "resnet34": {"depths": [3, 4, 6, 3], **_BASIC},
    "resnet50": {"depths": [3, 4, 6, 3]},
    "resnet101": {"depths": [3, 4, 23, 3]},
}
_MODELS: Final = {"detr": "Detr", "table-transformer": "TableTransformer"}
_PARTS: Final = {"conv": "convolution", "bn": "normalization", "0": "convolution", "1": "normalization"}
_NAME: Final = re.compile(r"(?<=\.model\.)(?:layer(\d)\.(\d+)\.)?(?:(conv|bn)(\d)|downsample\.([01]))(?=\.)")


def load_without_timm(folder: Path) -> Any:
    """Return the model; None if it has another backbone, which is left to transformers."""
    given = json.loads((folder / "config.json").read_bytes())
    backbone = given.get("backbone_config") or {
        "model_type": "timm_backbone" if given.get("use_timm_backbone", True) else "",
        "backbone": given.get("backbone") or "resnet50",
    }
    resnet = RESNETS.get(backbone.get("backbone", ""))
    is_known = given.get("model_type") in _MODELS and backbone.get("model_type") == "timm_backbone"
    if not is_known or resnet is None or given.get("dilation"):
        return None
    name = _MODELS[given["model_type"]]
    kept = {key: value for key, value in given.items() if "backbone" not in key}
    stages = transformers.ResNetConfig(out_features=["stage4"], **resnet)
    config = getattr(transformers, f"{name}Config").from_dict({**kept, "backbone_config": stages})
    weights = {
        _NAME.sub(_renamed, key): tensor for file in weight_files(folder) for key, tensor in load_file(file).items()
    }
    kind = getattr(transformers, f"{name}ForObjectDetection")
    return load_model(kind, None, config=config, state_dict=weights)


def _renamed(found: re.Match[str]) -> str:
    stage, block, part, number, shortcut = found.groups()
    if stage is None:
        return f"embedder.embedder.{_PARTS[part]}"
    inner = f"shortcut.{_PARTS[shortcut]}" if shortcut else f"layer.{int(number) - 1}.{_PARTS[part]}"
    return f"encoder.stages.{int(stage) - 1}.layers.{block}.{inner}"
