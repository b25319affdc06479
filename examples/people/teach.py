"""Makes the files of this folder: a large model labels frames of one camera, and the tiny detector learns from them.

    python examples/people/teach.py /usr/share/doc/opencv-doc/examples/data/vtest.avi

The video is a sample of OpenCV, from Debian's package opencv-doc. The teacher is facebook/detr-resnet-50 (Apache-2.0),
and runs only if labels.json is missing. The detector knows this one scene, and is of no use for other cameras.
"""

import json
import sys
from pathlib import Path

try:
    import av
    import torch
    from huggingface_hub import snapshot_download
    from network import HEIGHT, WIDTH, Detector, loss
    from safetensors.torch import save_file
    from torch.nn import functional

    from agent.features.pipelines.workers.export.timm_backbone import load_without_timm
    from agent.logic.serving.onnx.metadata_props import encoded_notes
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `make install EXTRAS=train,language`, and use .venv/bin/python")

HERE = Path(__file__).parent
TEACHER, PERSON, SCORE_MIN = "facebook/detr-resnet-50", 1, 0.85
LEARNED, HELD_OUT = range(0, 795, 18), range(45, 795, 126)
STEPS, BATCH, CUT = 1500, 6, 192


@torch.no_grad()
def label(frames):
    """Yield each frame's number, and the teacher's boxes around people."""
    teacher = load_without_timm(Path(snapshot_download(TEACHER, allow_patterns=["*.json", "*.safetensors"])))
    mean, deviation = torch.tensor([[0.485, 0.456, 0.406], [0.229, 0.224, 0.225]])[..., None, None]
    for number, frame in frames.items():
        found = teacher(((frame / 255 - mean) / deviation)[None])
        centre, size = found.pred_boxes[found.logits.softmax(2)[..., PERSON] > SCORE_MIN].split(2, 1)
        corners = torch.cat([centre - size / 2, centre + size / 2], 1) * torch.tensor(frame.shape[:0:-1] * 2)
        yield number, corners.round().int().tolist()


def resized(frame, boxes, height):
    """Return a frame and its boxes at the detector's width and this height."""
    scale = torch.tensor([WIDTH / frame.shape[2], height / frame.shape[1]] * 2)
    image = functional.interpolate(frame[None], (height, WIDTH), mode="bilinear", antialias=True)[0]
    return image, torch.tensor(boxes).reshape(-1, 4) * scale


def cut(image, boxes):
    """Return a random square of a picture with its boxes, mirrored half of the time."""
    top, left = (int(torch.randint(-32, side - CUT + 32, ()).clamp(0, side - CUT)) for side in image.shape[1:])
    image, boxes = image[:, top : top + CUT, left : left + CUT], boxes - torch.tensor([left, top] * 2)
    if torch.randint(2, ()):
        image, boxes[:, [0, 2]] = image.flip(2), CUT - boxes[:, [2, 0]]
    return image, boxes[((boxes[:, 2:] > 0) & (boxes[:, :2] < CUT)).all(1)]


def train(samples):
    """Return a detector that has learned these pictures and boxes."""
    model = Detector()
    optimizer = torch.optim.AdamW(model.parameters())
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, STEPS)
    for _ in range(STEPS):
        images, boxes = zip(*(cut(*samples[n]) for n in torch.randint(len(samples), (BATCH,))), strict=True)
        optimizer.zero_grad()
        loss(model.grid(torch.stack(images)), boxes).backward()
        optimizer.step()
        schedule.step()
    return model.eval()


def main(video):
    """Write labels.json, people.safetensors and people.onnx."""
    torch.set_num_threads(1)
    torch.manual_seed(0)
    with av.open(video) as clip:
        frames = {
            number: torch.from_numpy(frame.to_ndarray(format="rgb24")).permute(2, 0, 1)
            for number, frame in enumerate(clip.decode(video=0))
            if number in LEARNED or number in HELD_OUT
        }
    if not (labels := HERE / "labels.json").exists():
        about = f"People in OpenCV's vtest.avi, model-labelled by {TEACHER}: left, top, right and bottom in pixels"
        labels.write_text(json.dumps({"about": about, "held_out": [*HELD_OUT], "frames": dict(label(frames))}) + "\n")
    boxes = json.loads(labels.read_text())["frames"]
    # The video is 4:3, and may be squeezed or cut to 16:9.
    model = train([resized(frames[n], boxes[str(n)], height) for n in LEARNED for height in (HEIGHT, 420, 480)])
    save_file(model.state_dict(), HERE / "people.safetensors")
    file, example = HERE / "people.onnx", torch.zeros(1, 3, HEIGHT, WIDTH, dtype=torch.uint8)
    torch.onnx.export(model, (example,), file, input_names=["image"], output_names=["boxes"], dynamo=False)
    file.write_bytes(file.read_bytes() + encoded_notes({"labels": "person"}))


if __name__ == "__main__":
    main(sys.argv[1])
