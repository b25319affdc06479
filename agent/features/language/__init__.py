"""Language models: their conversion, Atoll's own engine, and OpenAI's and Anthropic's APIs."""
