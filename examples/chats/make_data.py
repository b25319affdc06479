"""Writes chats.jsonl into the folder given: invented complaints about parcels, each answered by a line for a ticket."""

import json
import random
import sys
from pathlib import Path

CITIES = ("Oslo", "Rome", "Paris", "Berlin", "Madrid", "Vienna", "Dublin", "Prague", "Athens", "London")
PROBLEMS = {
    "damaged": ("arrived broken", "was crushed", "came with a torn box"),
    "late": ("is a week overdue", "is delayed again", "should have come on Monday"),
    "billing": ("was charged twice", "cost more than agreed", "has a wrong invoice"),
}
FORMS = ("Parcel {0} to {1} {2}.", "My order {0} {2}. I live in {1}.", "{1} here: number {0} {2}!")

draw = random.Random(1)  # noqa: S311 - no secret
with (Path(sys.argv[1]) / "chats.jsonl").open("w") as file:
    for _ in range(120):
        number, city, problem = (draw.randrange(10, 100), draw.choice(CITIES), draw.choice([*PROBLEMS]))
        messages = [
            {"role": "system", "content": "Write a ticket."},
            {"role": "user", "content": draw.choice(FORMS).format(number, city, draw.choice(PROBLEMS[problem]))},
            {"role": "assistant", "content": f"#{number} {city} {problem}"},
        ]
        file.write(json.dumps({"messages": messages}) + "\n")
