"""``atoll`` with transformers and peft loaded, so that the trainers that it forks need not import them: 5 s each."""

import sys

import peft  # noqa: F401
from transformers.models.bert import modeling_bert  # noqa: F401
from transformers.models.llama import modeling_llama  # noqa: F401

from agent.cli.main import main

sys.exit(main(sys.argv[1:]))
