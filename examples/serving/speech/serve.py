"""Voice activity detection: streams each segment of speech in a recording as soon as it is found."""

from collections.abc import Iterator
from wave import Wave_read

import numpy as np

RATE, FRAME, CONTEXT = 16_000, 512, 64
PIECE = 100
"""Frames in one call of the model: 3.2 s."""
SPEAKS, IS_SILENT = 0.5, 0.35
SAMPLE_BYTES = 2


def answer(audio: Wave_read, models) -> Iterator[dict]:
    state = {"h": np.zeros((1, 1, 128), "f4"), "c": np.zeros((1, 1, 128), "f4")}
    context, begun, now = np.zeros(CONTEXT, "f4"), None, 0
    while len(sound := read(audio, FRAME * PIECE)):
        sound = np.pad(sound, (0, -len(sound) % FRAME))
        frames = sound.reshape(-1, FRAME)
        before = np.vstack([context, frames[:-1, -CONTEXT:]])
        found = models.vad(input=np.hstack([before, frames]), **state)
        context, state = frames[-1, -CONTEXT:], {"h": found["hn"], "c": found["cn"]}
        for share in found["speech_probs"]:
            if begun is None and share > SPEAKS:
                begun = now
            elif begun is not None and share < IS_SILENT:
                yield {"from_s": begun * FRAME / RATE, "to_s": now * FRAME / RATE}
                begun = None
            now += 1
    if begun is not None:
        yield {"from_s": begun * FRAME / RATE, "to_s": now * FRAME / RATE}


def read(audio, count):
    """The next samples at 16 kHz, from -1 to 1."""
    step = audio.getframerate() / RATE
    if audio.getsampwidth() != SAMPLE_BYTES or step != int(step):
        raise ValueError("16-bit samples at a multiple of 16 kHz are needed")
    samples = np.frombuffer(audio.readframes(int(count * step)), "<i2") / 32768
    together = int(step) * audio.getnchannels()
    samples = samples[: len(samples) // together * together]
    return samples.reshape(-1, together).mean(1).astype("f4")
