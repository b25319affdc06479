"""The ids of a model's own tokenizer are accepted, and those of another are not."""

from functools import partial

import pytest
from tokenizers import ByteLevelBPETokenizer, processors

from agent.features.language.logic.token_ids import TokenIdCheck
from agent.foundation.errors import UsageError

TEXTS = ["The truck brings the parcels on Thursday.", " Größe: 12 €\n\nin the cellar"]


@pytest.mark.parametrize("template", ["$A", "<s> $A", "$A </s>", "<s> $A </s>"])
def test_only_what_the_tokenizer_would_make_is_accepted(template):
    tokenizer = ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(TEXTS, 300, 1, False, ["<s>", "</s>"])
    tokenizer.post_processor = processors.TemplateProcessing(template, special_tokens=[("<s>", 0), ("</s>", 1)])

    def encode(text, *, has_marks):
        return tokenizer.encode(text, add_special_tokens=has_marks).ids

    ids = TokenIdCheck(encode, partial(tokenizer.decode, skip_special_tokens=False))
    for text in TEXTS:
        ids.check("input", encode(text, has_marks=True))
    bytewise = [tokenizer.token_to_id(char) for char in "Thursday"]
    foreign = [bytewise, [0, *bytewise], [*bytewise, 1]] if template != "$A" else [bytewise]
    for case in foreign:
        with pytest.raises(UsageError, match=r"another model.*check_embedding_ctx_length=False"):
            ids.check("input", case)
