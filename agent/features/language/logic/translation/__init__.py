"""OpenAI's Responses API and Anthropic's Messages API, translated to chat completions and back.

The site that gets a request translates it, so the site that runs the model needs to know only chat completions.
"""
