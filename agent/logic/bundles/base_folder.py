"""How a model's folder from Hugging Face travels as a job's ``base``, and becomes a folder again beside the code.

Its settings and chat templates are files of the code's bundle: a template is a program, so the approval covers it. The
weights of all shards are one safetensors file, the job's ``base``. Vocabularies are too large for a bundle, and are
tensors of bytes there.
"""

import re
from typing import Final

FOLDER: Final = "base"
WEIGHTS: Final = "model.safetensors"
SETTINGS: Final = (
    "config.json",
    "generation_config.json",
    "tokenizer_config.json",
    "special_tokens_map.json",
    "added_tokens.json",
    "preprocessor_config.json",
    "processor_config.json",
    "chat_template.json",
    "chat_template.jinja",
    "additional_chat_templates/*.jinja",
)
VOCABULARY: Final = re.compile(r"tokenizer\.json|vocab\.(json|txt)|merges\.txt|\w[\w.-]{0,60}\.model")
"""The names of vocabulary files. A site unpacks them without an approval, so none may be Python or a setting."""
VOCABULARY_TENSOR: Final = "atoll.file/"
"""The prefix that turns the name of a vocabulary file into the name of its tensor."""
