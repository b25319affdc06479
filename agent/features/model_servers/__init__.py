"""Models that another server runs: one beside the site, such as vLLM or Ollama, or llama-server for GGUF files."""
