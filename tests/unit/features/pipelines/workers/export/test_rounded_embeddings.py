"""Embedding models with 8 bits give nearly the vectors of the original, or are refused."""

import json

import numpy as np
import onnx
import pytest
import torch
import transformers

from agent.features.language.workers.comparison.encoder_comparison import mapped_weights
from agent.features.language.workers.encoders.encoder import NOTE, Encoder, Tokens, read_settings
from agent.features.language.workers.encoders.tokenizer import NOTE as TOKENIZER
from agent.features.pipelines.workers.export.conversion import GRAPH
from agent.features.pipelines.workers.export.original import Unsupported
from agent.features.pipelines.workers.export.rounded_embeddings import compare_vectors, round_embeddings
from agent.workers.runtime.session import ModelSession
from tests.unit.workers.runtime.test_unsigned_weights import model_of
from tests.unit.workers.small_pipelines import text_folder

pytestmark = pytest.mark.slow

NOTES = {
    NOTE: json.dumps({"task": "embedding", "context": 16, "pad": 0}),
    TOKENIZER: transformers.BertTokenizer().backend_tokenizer.to_str(),
}


def rounded_graph(folder, table, matrix):
    """Round a folder that has only a graph, whose weights are behind a link as in Hugging Face's cache."""
    graph = "(int64[a, b] input_ids) => (float[a, b, c] y) { x = Gather(table, input_ids) y = MatMul(x, matrix) }"
    (folder / "config.json").write_text("{}")
    (exact := folder / "onnx" / GRAPH).parent.mkdir()
    model = model_of(graph, table=np.float32(table), matrix=np.float32(matrix))
    onnx.save(model, exact, save_as_external_data=True, location="data", size_threshold=0)
    exact.with_name("data").symlink_to(exact.with_name("data").rename(folder / "blob"))
    round_embeddings(folder, exact, folder)
    return compare_vectors(exact, folder / GRAPH, NOTES)


def test_the_cosine_of_a_rounded_graph_is_reported(tmp_path):
    table, matrix = np.random.default_rng(0).normal(size=(2, 256, 256))
    assert "a cosine of at least 0.999" in rounded_graph(tmp_path, table, matrix)


def test_a_model_whose_vectors_turn_too_far_is_refused(tmp_path):
    table, matrix = np.random.default_rng(0).normal(size=(2, 256, 256))
    table[:, 0], matrix[0] = 100, 0
    with pytest.raises(Unsupported, match=r"a cosine of 0\.9\d+ with that of fp32, and the limit is 0\.995"):
        rounded_graph(tmp_path, table, matrix)


def test_a_model_with_nothing_to_round_is_refused(tmp_path):
    with pytest.raises(Unsupported, match="no large matrix"):
        rounded_graph(tmp_path, np.eye(8), np.eye(8))


@pytest.mark.prove
@pytest.mark.filterwarnings("ignore")  # PyTorch's exporter warns about its own code
@pytest.mark.parametrize("architecture", ["BertModel", "RobertaForMaskedLM", "DistilBertModel"])
def test_padded_texts_get_the_vectors_that_they_get_alone(tmp_path, architecture):
    text_folder(tmp_path, architecture, hidden_size=192, initializer_range=0.05)
    round_embeddings(tmp_path, tmp_path / "unused", tmp_path)
    content = (tmp_path / GRAPH).read_bytes()
    session = ModelSession(content, "", "", (), weights=mapped_weights(tmp_path / GRAPH, content))
    encoder, original = Encoder(session, read_settings(NOTES)), transformers.AutoModel.from_pretrained(tmp_path)
    texts = [Tokens(range(5, 5 + length), [0] * length) for length in (7, 40, 1, 33)]
    for text, vector in zip(texts, encoder.run(texts), strict=True):
        np.testing.assert_allclose(vector, encoder.run([text])[0], atol=1e-6)
        np.testing.assert_allclose(vector, original(torch.tensor([text.ids]))[0][0].mean(0).detach(), atol=0.1)
