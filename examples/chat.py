"""Chat with a language model using the official OpenAI client. The local site forwards to wherever the model is served.

Run: pip install openai; python chat.py MODEL [http://127.0.0.1:8000/v1]
"""

import sys

try:
    from openai import OpenAI
except ModuleNotFoundError as error:
    sys.exit(f"{error}: run `pip install openai`")

if not sys.argv[1:]:
    sys.exit(__doc__)
model, url = (*sys.argv[1:], "http://127.0.0.1:8000/v1")[:2]
client = OpenAI(base_url=url, api_key="none")
messages = []
print("> ", end="", flush=True)
while question := sys.stdin.readline().strip():  # an empty line or Ctrl-D ends the conversation
    messages.append({"role": "user", "content": question})
    answer = ""
    with client.chat.completions.create(
        model=model, messages=messages, temperature=0, max_tokens=200, stream=True
    ) as stream:
        print(stream.response.headers["Atoll-Served-By"], "says: ", end="")
        for chunk in stream:
            piece = chunk.choices[0].delta.content or ""
            print(piece, end="", flush=True)
            answer += piece
    print("\n> ", end="", flush=True)
    messages.append({"role": "assistant", "content": answer})
