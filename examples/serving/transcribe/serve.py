"""Transcribes a recording with OpenAI's Whisper. FFmpeg reads WAV, MP3, M4A, WebM and many more."""

import io
import json
from pathlib import Path

import av
import numpy as np
from tokenizers import Tokenizer

RATE, PIECE, WINDOW, STEP = 16_000, 480_000, 400, 160
START, END, LANGUAGES, WRITE = 50258, 50257, slice(50259, 50358), [50359, 50363]
TOKENS_MAX = 224
PARTS = "decoder.key", "decoder.value", "encoder.key", "encoder.value"
NOTHING = {f"past_key_values.{n}.{part}": np.zeros((1, 6, 0, 64)) for n in range(4) for part in PARTS}
tokenizer = Tokenizer.from_file("tokenizer.json")
mel = np.array(json.loads(Path("preprocessor_config.json").read_text())["mel_filters"])


def answer(file: bytes, models, language: str = "") -> str:
    try:
        with av.open(io.BytesIO(file)) as audio:
            mono = av.AudioResampler("flt", "mono", RATE)
            frames = [chunk for frame in audio.decode(audio=0) for chunk in mono.resample(frame)]
        sound = np.concatenate([frame.to_ndarray()[0] for frame in frames])
    except (av.FFmpegError, IndexError, ValueError):
        raise ValueError("expected a recording, such as a WAV, MP3 or M4A file") from None
    pieces = [sound[at : at + PIECE] for at in range(0, len(sound), PIECE)]
    return " ".join(written(piece, tokenizer.token_to_id(f"<|{language}|>"), models) for piece in pieces)


def written(sound, language, models):
    """Transcribe up to 30 s. Each call of the decoder returns the next token and its KV cache."""
    heard = models.whisper_encoder(input_features=features(sound))["last_hidden_state"]
    tokens, said, known = [START], [], NOTHING
    while tokens != [END] and len(said) < TOKENS_MAX:
        is_later = [tokens != [START]]
        found = {
            **models.whisper_decoder(
                input_ids=[tokens], encoder_hidden_states=heard, use_cache_branch=is_later, **known
            )
        }
        scores = found.pop("logits")[0, -1]
        new = {name.replace("present", "past_key_values"): tensor for name, tensor in found.items()}
        known = known | {name: tensor for name, tensor in new.items() if tensor.size}
        if tokens == [START]:
            tokens = [language or LANGUAGES.start + int(scores[LANGUAGES].argmax()), *WRITE]
        else:
            tokens = [int(scores.argmax())]
            said += tokens
    return tokenizer.decode(said).strip()


def features(sound):
    """Log-mel spectrogram: 80 bands, one frame every 10 ms."""
    padded = np.pad(np.pad(sound, (0, PIECE - len(sound))), WINDOW // 2, "reflect")
    windows = np.lib.stride_tricks.sliding_window_view(padded, WINDOW)[:-1:STEP]
    power = np.abs(np.fft.rfft(windows * np.hanning(WINDOW + 1)[:-1])) ** 2
    levels = np.log10(np.maximum(mel @ power.T, 1e-10))
    return (np.maximum(levels, levels.max() - 8) / 4 + 1)[None].astype("f4")
