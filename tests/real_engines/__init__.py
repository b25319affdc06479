"""The real vLLM and SGLang for tests. Their makers' ordinary wheels compute on the CPU, and nothing is compiled."""
