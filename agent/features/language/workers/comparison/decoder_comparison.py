"""Compares the prompts and scores of a converted text generator with those of transformers.

Rounded weights change the scores of a small model as much as some mistakes do. So the original also runs with weights
that are rounded in the same way, and the conversion is judged by that run.
"""

import json
import mmap
from collections.abc import Mapping, Sequence
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np
import onnx
import torch
from safetensors import safe_open
from tokenizers import Tokenizer
from torch.nn.utils import parametrize
from transformers import AutoConfig, AutoModelForCausalLM, AutoModelForImageTextToText, AutoTokenizer

from agent.drivers.model_files.safetensors_files import weight_files
from agent.features.language.logic.text_request import read_text_request
from agent.features.language.workers.comparison.conversion_findings import (
    SAFELY,
    TEXTS,
    ComparisonRequest,
    NotCompared,
    Wrong,
    require_memory,
)
from agent.features.language.workers.convert.decoder_shape import Array
from agent.features.language.workers.convert.graph_writer import DATA
from agent.features.language.workers.convert.weight_rounding import BITS, BLOCK, BYTE, FULL, bits_of, rounded
from agent.features.language.workers.generation.decoder import CONTEXT_MIN, Decoder
from agent.features.language.workers.generation.tokenizer_and_chat_template import PREFIX, Language, read_limits
from agent.foundation.errors import UsageError
from agent.logic.serving.onnx.metadata_props import encoded_notes, read_notes

TEXT: Final = (
    "A lighthouse stands on the northern tip of the island. Its keeper climbs the stairs every evening, cleans the "
    "lens, and"
    " writes the weather into a book. When the fog comes in from the sea, the ships cannot see the light, so he "
    "sounds a horn"
    " once a minute until the morning.\n\nQuestion: Why does the keeper sound a horn?\nAnswer: Because the ships "
    "cannot see the"
    " light in the fog.\n\nThe following function returns the sum of a list of numbers:\n\ndef total(numbers):\n    "
    "result = 0\n"
    "    for number in numbers:\n        result += number\n    return result\n\nThe days of the week are Monday, "
    "Tuesday and"
)
TOKENS: Final = 128
"""The converted model reads them one by one, so they take as long as an answer of this length."""
PIECE: Final = 8
ROWS: Final = 2048
"""Rows of a matrix that are rounded together; more would take more memory."""
EXACT_MAX: Final = 0.005
"""Allowed distance from the original with the same rounding. SmolLM2-135M has 0.000002, and 0.02 if its ``rope_theta``
is wrong by 30 %.
"""
LOSS_FACTOR_MAX, LOSS_ADDED_MAX = 1.5, 0.05
"""The model builder rounds in its own way, so its models may be this much farther from the original than the rounded
one is.
"""
_TYPES: Final = {"BF16": torch.bfloat16, "F16": torch.float16}


def compare_prompts(notes: Mapping[str, str], original: Any) -> None:
    """Check that a site tokenizes texts and a conversation like ``original``, a tokenizer of transformers.

    Raises:
        Wrong: it does not.
    """
    language = Language(notes)
    messages = [{"role": "user", "content": TEXTS[0]}]
    requests: list[dict[str, Any]] = [*({"prompt": text} for text in TEXTS), {"messages": messages}]
    for asked in requests:
        try:
            found = language.prompt(read_text_request(asked), 1 << 16)
        except UsageError:  # it has no template, or one that wants other messages
            continue
        if "prompt" in asked:
            expected = original(asked["prompt"])["input_ids"]
        elif original.chat_template:
            expected = original.apply_chat_template(messages, add_generation_prompt=True, return_dict=False)
        else:
            continue
        if list(found) != expected:
            at = next((at for at, (a, b) in enumerate(zip(found, expected, strict=False)) if a != b), 0)
            raise Wrong(
                f"{json.dumps(asked):.80} has the tokens {found[at : at + 4]} from number {at} on, of {len(found)};"
                f" transformers gives {expected[at : at + 4]}, of {len(expected)}"
            )


def count_compared_tokens(notes: dict[str, str]) -> int:
    """Return ``TOKENS``, or the converted model's positions if they are fewer."""
    return min(TOKENS, read_limits(notes).context)


def compare_decoder(order: ComparisonRequest) -> str:
    """Return how well the tokens and scores agree.

    Raises:
        Wrong: rounding does not explain the difference.
        NotCompared: the original cannot be run.
    """
    notes = order.notes
    compare_prompts(notes, AutoTokenizer.from_pretrained(order.source, **SAFELY))
    tokens = Tokenizer.from_str(notes[PREFIX + "tokenizer"]).encode(TEXT).ids[: count_compared_tokens(notes)]
    original, alike = original_scores(order, tokens)
    graph = Path(order.graph)
    with graph.with_name(DATA).open("rb") as data:
        weights = mmap.mmap(data.fileno(), 0, access=mmap.ACCESS_READ)
    content = graph.read_bytes() + encoded_notes(notes)
    served = _scores(content, weights, tokens, 1)
    if served.shape != original.shape:
        raise Wrong(f"it scores {served.shape[1]} tokens, and the original {original.shape[1]}")
    if order.is_own_rounding:
        apart, most = exact_distance(content, weights, tokens, alike), EXACT_MAX
    else:
        apart = distance(served, original)
        most = LOSS_FACTOR_MAX * distance(alike, original) + LOSS_ADDED_MAX
    same, explained = ((logits.argmax(1) == original.argmax(1)).mean() for logits in (served, alike))
    agreement = f"the same next token at {same * 100:.0f} % of {len(tokens)} places"
    if (bits := BITS[order.precision]) < FULL:
        agreement += f", where rounding the original to {bits} bits leaves {explained * 100:.0f} %"
    if not apart <= most:  # NaN fails too
        raise Wrong(
            f"its scores differ from transformers' by {apart:.2g} of their spread, and at most {most:.2g} is due to "
            "rounding;"
            f" it has {agreement}"
        )
    return f"compared with transformers: the same token ids, and {agreement}"


def exact_distance(content: bytes, weights: mmap.mmap, tokens: Sequence[int], alike: Array) -> float:
    """Return how far a converted model with its notes is from the scores ``alike``.

    Those scores come from an original that is rounded in the same way.
    """
    exact = _scores(in_float32(content), weights, tokens, PIECE)
    return distance(exact, alike[PIECE - 1 :: PIECE])


def distance(found: Array, expected: Array) -> float:
    """Return the mean difference between rows of scores, relative to the spread of the scores within a row."""
    found, expected = (logits - logits.mean(1, keepdims=True) for logits in (found, expected))
    spread = np.maximum(np.linalg.norm(expected, axis=1), 1e-3)
    return float((np.linalg.norm(found - expected, axis=1) / spread).mean())


class _Widened(torch.nn.Module):
    """Gives a matrix as float32 only while it is used, so that the model takes no more memory than its files."""

    bits = FULL

    def forward(self, matrix: torch.Tensor) -> torch.Tensor:
        if self.bits == FULL or (self.bits <= BYTE and matrix.shape[1] % BLOCK):
            return matrix.float()
        found = torch.empty(matrix.shape, dtype=torch.float32)
        for target, rows in zip(torch.split(found, ROWS), torch.split(matrix, ROWS), strict=True):
            target.copy_(torch.from_numpy(rounded(rows.detach().float().numpy(), self.bits).values()))
        return found


def original_scores(order: ComparisonRequest, tokens: Sequence[int]) -> tuple[Array, Array]:
    """Return transformers' scores after each token, with the weights as they are and rounded.

    Raises:
        Wrong: the folder lacks weights.
        NotCompared: the original cannot be run.
    """
    folder = Path(order.source)
    if json.loads((folder / "config.json").read_bytes()).get("quantization_config"):
        raise NotCompared("it is quantized, and transformers needs further packages to run it")
    kinds, sizes = set[str](), list[int]()
    for file in weight_files(folder):
        with safe_open(file, "pt") as stored:
            names = [key for key in stored.keys() if not key.endswith(".inv_freq")]  # noqa: SIM118 - no mapping
            for tensor in map(stored.get_slice, names):
                kinds.add(tensor.get_dtype())
                sizes.append(prod(tensor.get_shape()))
    # Not the type that config.json names, which may round the weights.
    dtype = _TYPES.get("".join(kinds), torch.float32)
    require_memory(dtype.itemsize * sum(sizes) + 4 * max(sizes))
    model, loaded = model_class(AutoConfig.from_pretrained(folder, **SAFELY)).from_pretrained(
        folder,
        **SAFELY,
        use_safetensors=True,
        output_loading_info=True,
        dtype=dtype,
        ignore_mismatched_sizes=True,
        attn_implementation="eager",  # the others ignore Gemma 2's bound
    )
    if missing := [name for name in loaded["missing_keys"] if not name.endswith("_proj.bias")]:
        raise Wrong(f"the directory has no {min(missing)}")
    if loaded["mismatched_keys"]:
        name = min(name for name, *_ in loaded["mismatched_keys"])
        raise NotCompared(f"by its config.json, transformers expects another shape of {name}")
    return scores_before_and_after_rounding(model, order, tokens)


def scores_before_and_after_rounding(
    model: Any, order: ComparisonRequest, tokens: Sequence[int]
) -> tuple[Array, Array]:
    """As ``original_scores``, for a model in memory, which stays rounded."""
    with torch.no_grad():
        wanted = _widen(model, order)
        original = model(torch.tensor([tokens]), use_cache=False).logits[0].numpy()
        for widened, bits in wanted.items():
            widened.bits = bits
        return original, model(torch.tensor([tokens]), use_cache=False).logits[0].numpy()


def model_class(config: Any) -> Any:
    """Return the class with which transformers loads a text generator, which may also take pictures."""
    return AutoModelForImageTextToText if hasattr(config, "vision_config") else AutoModelForCausalLM


def _widen(model: Any, order: ComparisonRequest) -> dict[_Widened, int]:
    """Let the model compute in float32; return the bits that the conversion has given each matrix."""
    head, wanted = model.get_output_embeddings().weight, dict[_Widened, int]()
    layers = model.config.get_text_config().num_hidden_layers
    for place, module in [*model.named_modules()]:
        if hasattr(module, "scalar_embed_scale"):  # Gemma has rounded it to the weights' type
            module.embed_scale = torch.tensor(module.scalar_embed_scale)
        for name, weight in [*module.named_parameters(recurse=False)]:
            if weight.dim() == 2:  # noqa: PLR2004 - a matrix
                widened = _Widened()
                bits = bits_of(place, order.precision, layers, is_head=weight is head)
                wanted[widened] = bits if order.is_own_rounding else BITS[order.precision]
                parametrize.register_parametrization(module, name, widened, unsafe=True)
            else:
                weight.data = weight.data.float()
    return wanted


def in_float32(graph: bytes) -> bytes:
    """Return a graph that does not round to 8 bits what it multiplies by its weights."""
    model = onnx.load_from_string(graph)
    for node in model.graph.node:
        for attribute in node.attribute:
            if attribute.name == "accuracy_level":
                attribute.i = 1
    return bytes(model.SerializeToString())


def _scores(content: bytes, weights: mmap.mmap, tokens: Sequence[int], piece: int) -> Array:
    """Return the converted model's scores after each whole piece of tokens."""
    decoder = Decoder(
        content,
        weights,
        context_max=CONTEXT_MIN,
        head_size=read_limits(read_notes(content)).head_size,
        rows=1,
        threads=torch.get_num_threads(),
        cache_bytes=1 << 40,
    )
    starts = range(0, len(tokens) - piece + 1, piece)
    return np.concatenate([decoder.run(np.array([tokens[at : at + piece]]), 0, [at]).copy() for at in starts])
