"""A small encoder with random weights, in a folder as sentence-transformers and Hugging Face have it."""

import json
from pathlib import Path

import numpy as np
from onnx import numpy_helper, parser
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors

WORDS = ("[PAD]", "[UNK]", "[CLS]", "[SEP]", "the", "truck", "brings", "parcels", "invoice", "paid", "##s")
WIDTH, CONTEXT = 8, 64
GRAPHS = {"embedding": "(float[texts, tokens, width] last_hidden_state)", "rerank": "(float[texts, labels] logits)"}
"""Each word's vector gets the mean of the text's added, so that padding must be told apart."""


def small_encoder(task: str = "embedding") -> bytes:
    model = parser.parse_model(
        f"""<ir_version: 8, opset_import: ["" : 17]>
        encoder (int64[texts, tokens] input_ids, int64[texts, tokens] attention_mask, int64[texts, tokens] token_type_ids)
          => {GRAPHS[task]} <float[{len(WORDS)}, {WIDTH}] words, float[2, {WIDTH}] types, float[{WIDTH}, 1] head> {{
            at = Constant <value = int64[1] {{2}}> ()
            one = Constant <value = int64[1] {{1}}> ()
            word = Gather (words, input_ids)
            type = Gather (types, token_type_ids)
            vectors = Add (word, type)
            mask = Cast <to = 1> (attention_mask)
            wide = Unsqueeze (mask, at)
            masked = Mul (vectors, wide)
            total = ReduceSum <keepdims = 1> (masked, one)
            length = ReduceSum <keepdims = 1> (wide, one)
            mean = Div (total, length)
            {
            "last_hidden_state = Add (vectors, mean)"
            if task == "embedding"
            else "text = Squeeze (mean, one) logits = MatMul (text, head)"
        }
        }}"""  # noqa: E501 - embedded source keeps its own lines
    )
    random = np.random.default_rng(7)
    for name, shape in (("words", (len(WORDS), WIDTH)), ("types", (2, WIDTH)), ("head", (WIDTH, 1))):
        values = random.normal(0, 1, shape).astype(np.float32)
        model.graph.initializer.append(numpy_helper.from_array(values, name))
    return model.SerializeToString()


def small_tokenizer() -> Tokenizer:
    tokenizer = Tokenizer(models.WordPiece({word: index for index, word in enumerate(WORDS)}, unk_token="[UNK]"))
    tokenizer.normalizer = normalizers.Lowercase()
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer.post_processor = processors.TemplateProcessing(
        "[CLS] $A [SEP]", "[CLS] $A [SEP] $B:1 [SEP]:1", [("[CLS]", 2), ("[SEP]", 3)]
    )
    tokenizer.enable_truncation(5)  # as in many files; it must not matter
    return tokenizer


def encoder_folder(path: Path, task: str = "embedding") -> Path:
    """Write what a model hub has, with its own ONNX file."""
    kind = "BertModel" if task == "embedding" else "BertForSequenceClassification"
    files = {
        "config.json": {
            "architectures": [kind],
            "model_type": "bert",
            "pad_token_id": 0,
            "max_position_embeddings": CONTEXT,
            "id2label": {"0": "LABEL_0"},
        },
        "tokenizer.json": json.loads(small_tokenizer().to_str()),
    }
    if task == "embedding":
        types = "sentence_transformers.models."
        files["modules.json"] = [
            {"path": "", "type": f"{types}Transformer"},
            {"path": "1_Pooling", "type": f"{types}Pooling"},
            {"path": "2_Normalize", "type": f"{types}Normalize"},
        ]
        files["1_Pooling/config.json"] = {"pooling_mode_cls_token": False, "pooling_mode_mean_tokens": True}
    for name, content in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_text(json.dumps(content))
    (path / "onnx").mkdir()
    (path / "onnx/model.onnx").write_bytes(small_encoder(task))
    return path
