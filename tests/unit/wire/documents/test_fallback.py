"""The catalog's entry for a fallback."""

from agent.foundation.valid_name_patterns import NAME
from agent.logic.catalog.toml_format import read, write


def test_a_model_with_capitals_gets_a_document_name_that_older_sites_accept():
    text = '[fallback.Qwen]\nmodel = "Small"\n[fallback.qwen]\nmodel = "tiny"\n'
    documents = read(text, "a file")
    assert all(NAME.fullmatch(key.name) for key in documents)
    assert "".join(map(write, documents.values())) == text
