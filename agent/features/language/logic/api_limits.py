"""The values that requests may have, as far as the description of the API names them."""

from typing import Final

TEXTS_MAX: Final = 2048
"""Most texts in a request, as in OpenAI's API."""
LOGPROBS_MAX: Final = 20
"""Most alternatives that are reported for each token, as in OpenAI's API."""
FORMATS: Final = ("json", "text", "verbose_json", "srt", "vtt")
"""Of a transcription."""
