"""llama.cpp's server as an engine, for GGUF files."""
