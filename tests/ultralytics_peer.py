"""Trains small YOLO networks on one picture, exports them with Ultralytics, and records that package's own answers.

``python -m tests.ultralytics_peer`` works in the current folder, and needs ``ultralytics`` on ``PYTHONPATH``.
"""

import copy
import json
import os
from pathlib import Path

import av
import torch
from PIL import ImageOps

from agent.workers.bundles.torchvision_import import allow_missing_operators
from tests.cameras import vtest

os.environ |= {
    "YOLO_OFFLINE": "true",
    "YOLO_AUTOINSTALL": "false",
    "YOLO_CONFIG_DIR": str(Path.cwd()),
    "ORT_DISABLE_TELEMETRY": "1",
}
allow_missing_operators()

import torchvision  # noqa: E402
from ultralytics import YOLO, settings  # noqa: E402
from ultralytics.cfg import get_cfg  # noqa: E402
from ultralytics.utils.nms import TorchNMS  # noqa: E402

SIZE = 96
EXPORTS = {
    "detect": ("yolo26n", {}),
    "end-to-end": ("yolo26n", {"nms": False}),
    "dynamic": ("yolo26n", {"dynamic": True}),
    "oblong": ("yolo26n", {"imgsz": (SIZE, SIZE + 64)}),
    "v8": ("yolov8n", {}),
    "nms": ("yolov8n", {"nms": True, "conf": 0.05}),
    "pose": ("yolov8n-pose", {}),
    "segment": ("yolov8n-seg", {}),
    "classify": ("yolov8n-cls", {}),
}


def trained(name, picture):
    peer = YOLO(f"{name}.yaml")
    model, boxes = peer.model.train(), torch.tensor([[0.3, 0.5, 0.25, 0.4], [0.7, 0.4, 0.3, 0.3]])
    padded = ImageOps.pad(picture, (SIZE, SIZE), color=(114,) * 3)
    images = torch.stack(
        [torchvision.transforms.functional.to_tensor(image) for image in (padded, ImageOps.flip(padded))]
    )
    batch = {"img": images, "cls": torch.tensor([0, 2]), "bboxes": boxes, "batch_idx": torch.zeros(2)}
    arguments, model.args = model.args, get_cfg()
    optimizer = torch.optim.Adam(model.parameters(), 0.003)
    for module in model.modules():
        module.momentum = 0.5
    for _ in range(8 if "cls" in name else 80):
        optimizer.zero_grad()
        model(batch)[0].sum().backward()
        optimizer.step()
    model.args, model.criterion = arguments, None
    return peer


def main():
    settings.update(sync=False)
    if not hasattr(torch.ops.torchvision, "nms"):  # PyPI's operators do not load beside the CPU build of PyTorch
        torch.library.define("torchvision::nms", "(Tensor boxes, Tensor scores, float overlap) -> Tensor")
        torch.library.impl("torchvision::nms", "cpu", TorchNMS.nms)
        torchvision.ops.nms = torch.ops.torchvision.nms
    torch.set_num_threads(1)
    torch.manual_seed(0)
    with av.open(vtest()) as video:
        picture = next(video.decode(video=0)).to_image().resize((96, 72))
    for name, size in {"same": (96, 72), "large": (701, 523), "small": (80, 61), "tall": (300, 333)}.items():
        picture.resize(size).save(f"{name}.png")
    peers = {name: trained(name, picture) for name in ("yolo26n", "yolov8n", "yolov8n-cls")}
    for name in ("yolov8n-seg", "yolov8n-pose"):
        peers[name] = peer = YOLO(f"{name}.yaml")
        peer.model.model = type(peer.model)(f"{name}.yaml", nc=80).model
        peer.model.names = peers["yolov8n"].model.names
        peer.model.load(peers["yolov8n"].model)
    for name, (network, options) in EXPORTS.items():
        file = copy.deepcopy(peers[network]).export(format="onnx", simplify=False, **{"imgsz": SIZE} | options)
        exported = YOLO(Path(file).rename(f"{name}.onnx"), task=peers[network].task)
        size = options.get("imgsz", SIZE)
        answers = {path.name: exported(path, conf=0.05, imgsz=size)[0].summary() for path in Path().glob("*.png")}
        Path(f"{name}.json").write_text(json.dumps(answers))


if __name__ == "__main__":
    main()
