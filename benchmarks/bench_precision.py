"""What each ``--precision`` of ``atoll model push`` costs in size and fidelity, beside llama.cpp's formats.

Run: make bench-precision       (or: python benchmarks/bench_precision.py [--pieces 8])
Installs llama.cpp into .cache, and compiles its kernels for this processor, which needs cmake and g++.

The model is SmolLM2-135M-Instruct. It reads the Python language reference in pieces of 256 tokens, and predicts the
second half of each, as llama-perplexity does. Divergence is Kullback-Leibler's, from the probabilities of the original:
transformers in float32 for Atoll, and a GGUF file in float32 for llama.cpp, whose formats are made without an
importance matrix. Sizes include the tokenizer. The divergence is judged against llama.cpp's at the same size,
interpolated on a logarithmic scale between its formats.
"""

import re
import subprocess
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from pydoc_data.topics import topics

import harness
import numpy as np
import onnx
import onnxruntime as ort
import torch
from llama_cpp_files import native, smollm_gguf
from report import Row, publish, row
from smollm import download
from tokenizers import Tokenizer
from transformers import AutoModelForCausalLM

from agent.features.language.cli.language_conversion import PRECISION, converted
from agent.features.language.workers.convert.weight_rounding import BITS

PIECE = 256
PREDICTED = slice(PIECE // 2, PIECE - 1)
FORMATS = ("Q4_0", "Q4_K_M", "Q6_K", "Q8_0")
TEXT = " ".join(" ".join(topics[name] for name in ("objects", "execmodel", "exceptions", "types")).split())
AGREEMENT_MIN = 90.0


@dataclass(frozen=True)
class Quality:
    """Of one file."""

    megabytes: float
    agreement: float
    perplexity: float
    divergence: float


def main() -> int:
    parser = harness.argument_parser(__doc__)
    parser.add_argument("--pieces", type=int, default=8)
    pieces, source = parser.parse_args().pieces, download()
    tokens = Tokenizer.from_file(str(source / "tokenizer.json")).encode(TEXT).ids
    texts = np.reshape(tokens[: pieces * PIECE], (pieces, PIECE))
    original = original_logarithms(source, texts)
    ours = {name: own_quality(source, name, texts, original) for name in BITS}
    theirs = peer_qualities(pieces, perplexity(original, texts))
    publish("precision", {"": rows(ours, theirs, perplexity(original, texts))})
    return 0


def original_logarithms(source: Path, texts: np.ndarray) -> torch.Tensor:
    model = AutoModelForCausalLM.from_pretrained(source, dtype=torch.float32)
    with torch.no_grad():
        return torch.cat([model(tokens[None]).logits[0, PREDICTED].log_softmax(1) for tokens in torch.tensor(texts)])


def perplexity(logarithms: torch.Tensor, texts: np.ndarray) -> float:
    following = torch.tensor(texts[:, 1:][:, PREDICTED].ravel())
    return float(torch.nn.functional.nll_loss(logarithms, following).exp())


def own_quality(source: Path, precision: str, texts: np.ndarray, original: torch.Tensor) -> Quality:
    """Run the files of a push, changed only to score more tokens than the last."""
    with converted(source, None, precision) as files:
        graph, weights = (file.content.read() for file in files)
    model = onnx.load_from_string(graph)
    last = next(tensor for tensor in model.graph.initializer if tensor.name == "last")
    last.CopyFrom(onnx.numpy_helper.from_array(np.arange(PIECE)[PREDICTED], "last"))
    model.graph.output[0].type.tensor_type.ClearField("shape")
    options = ort.SessionOptions()
    options.intra_op_num_threads = torch.get_num_threads()
    options.add_external_initializers_from_files_in_memory(["model.onnx.data"], [weights], [len(weights)])
    session = ort.InferenceSession(model.SerializeToString(), options, ["CPUExecutionProvider"])
    feeds = {spec.name: np.zeros((1, spec.shape[1], 0, spec.shape[3]), np.float32) for spec in session.get_inputs()[2:]}
    feeds["attention_mask"] = np.ones((1, PIECE), np.int64)
    scores = [session.run(["logits"], feeds | {"input_ids": text[None]})[0][0] for text in texts]
    found = torch.tensor(np.concatenate(scores)).log_softmax(1)
    return Quality(
        (len(graph) + len(weights)) / 1e6,
        100 * float((found.argmax(1) == original.argmax(1)).float().mean()),
        perplexity(found, texts),
        max(0.0, float((original.exp() * (original - found)).sum(1).mean())),
    )


def peer_qualities(pieces: int, original_perplexity: float) -> dict[str, Quality]:
    with tempfile.TemporaryDirectory() as folder:
        text, base = Path(folder, "text"), Path(folder, "base")
        text.write_text(TEXT)

        def said(name: str, *words: str | Path) -> str:
            command = [
                *native("llama-perplexity"),
                "-m",
                smollm_gguf(name),
                "-c",
                str(PIECE),
                "-b",
                str(PIECE),
                "-t",
                str(torch.get_num_threads()),
                "--chunks",
                str(pieces),
                "--kl-divergence-base",
                base,
                *words,
            ]
            return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True, errors="replace")

        def figure(output: str, name: str) -> float:
            found = re.search(rf"{name} *[:=] *([\d.]+)", output)
            assert found, output
            return float(found[1])

        theirs = figure(said("F32", "-f", text), "Final estimate: PPL")
        assert abs(theirs / original_perplexity - 1) < 0.005, (
            f"llama.cpp reads other tokens: {theirs}, {original_perplexity}"
        )
        outputs = {name: said(name, "--kl-divergence") for name in FORMATS}
    return {
        name: Quality(
            smollm_gguf(name).stat().st_size / 1e6,
            *(figure(output, label) for label in ("Same top p", r"Mean PPL\(Q\)", "Mean +KLD")),
        )
        for name, output in outputs.items()
    }


def rows(ours: dict[str, Quality], theirs: dict[str, Quality], original: float) -> Sequence[Row]:
    sizes = [peer.megabytes for peer in theirs.values()]
    logarithms = np.log([peer.divergence for peer in theirs.values()])
    found = [row("perplexity of the original", original)]
    for name, own in ours.items():
        is_rounded = name.startswith("int")
        near = sorted(theirs, key=lambda other: abs(theirs[other].megabytes - own.megabytes))[: 2 * is_rounded]
        at_size = float(np.exp(np.interp(own.megabytes, sizes, logarithms)))
        for figure, text, unit, factor, goal in (
            ("megabytes", "size", "MB", 1, None),
            ("agreement", "the original's next token", "%", 1, AGREEMENT_MIN if name == PRECISION else None),
            ("perplexity", "perplexity", "", 1, None),
            ("divergence", "divergence", "millinats", 1000, 1000 * at_size if is_rounded else None),
        ):
            others = {f"llama.cpp {other}": factor * getattr(theirs[other], figure) for other in near}
            found.append(
                row(f"{name}: {text}", factor * getattr(own, figure), unit, goal, is_least=unit == "%", others=others)
            )
    return found


if __name__ == "__main__":
    raise SystemExit(main())
