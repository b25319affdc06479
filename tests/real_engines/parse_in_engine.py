"""Runs in an engine's own Python: reads a command line and tool calls with the engine's parsers.

It takes JSON on its standard input, and prints JSON as its last line.
"""
# ruff: noqa: PLC0415, T201 - each Python has only one of the engines

import argparse
import json
import sys

TOOL = {
    "type": "function",
    "function": {"name": "weather", "parameters": {"type": "object", "properties": {"city": {"type": "string"}}}},
}


def ask_vllm(asked: dict) -> dict:
    from tokenizers import Tokenizer, models
    from transformers import PreTrainedTokenizerFast
    from vllm.entrypoints.common.cli_args import make_arg_parser
    from vllm.entrypoints.openai.chat_completion.protocol import ChatCompletionRequest
    from vllm.reasoning import ReasoningParserManager
    from vllm.tool_parsers import ToolParserManager
    from vllm.utils.argparse_utils import FlexibleArgumentParser

    vocabulary = {token: number for number, token in enumerate(asked["tokens"])}
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=Tokenizer(models.BPE(vocabulary, [])))
    request = ChatCompletionRequest(messages=[], tools=[TOOL], tool_choice="auto")

    def read_calls(name: str, text: str) -> list:
        found = ToolParserManager.get_tool_parser(name)(tokenizer, request.tools).extract_tool_calls(text, request)
        return [(call.function.name, json.loads(call.function.arguments)) for call in found.tool_calls]

    make_arg_parser(FlexibleArgumentParser()).parse_args(asked["flags"])
    return {
        "tool_parsers": ToolParserManager.list_registered(),
        "reasoning_parsers": ReasoningParserManager.list_registered(),
        "calls": {family: read_calls(*call) for family, call in asked["calls"].items()},
    }


def ask_sglang(asked: dict) -> dict:
    from sglang.srt.entrypoints.openai.protocol import Tool
    from sglang.srt.function_call.function_call_parser import FunctionCallParser
    from sglang.srt.parser.reasoning_parser import ReasoningParser
    from sglang.srt.server_args import ServerArgs

    def read_calls(name: str, text: str) -> list:
        _, calls = FunctionCallParser([Tool(**TOOL)], name).parse_non_stream(text)
        return [(call.name, json.loads(call.parameters)) for call in calls]

    ServerArgs.add_cli_args(parser := argparse.ArgumentParser(allow_abbrev=False))
    parser.parse_args(["--model-path", "model", *asked["flags"]])
    return {
        "tool_parsers": list(FunctionCallParser.ToolCallParserEnum),
        "reasoning_parsers": list(ReasoningParser.DetectorMap),
        "calls": {family: read_calls(*call) for family, call in asked["calls"].items()},
    }


if __name__ == "__main__":
    print(json.dumps({"vllm": ask_vllm, "sglang": ask_sglang}[sys.argv[1]](json.load(sys.stdin))))
