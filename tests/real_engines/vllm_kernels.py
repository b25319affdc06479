"""Slow substitutes in PyTorch for the C++ kernels of vLLM's runner for CPUs, which its ordinary wheel lacks.

They leave out speculative decoding, multimodal positions, ALiBi and attention sinks.
"""

from itertools import pairwise

import torch
from vllm import _cpu_ops

POISON_SEED = 666_013
"""A request with this seed crashes the core, as a fault does that nobody knows yet."""


def spans(requests, starts):
    """For each request of the batch: its row in the runner's state, and the range of its tokens in the batch."""
    return [(row, *ends) for row, ends in zip(requests.tolist(), pairwise(starts.tolist()), strict=False)]


def gather_block_table_cpu(table, out, requests, counts, _rows):
    for place, row in enumerate(requests.tolist()):
        out[place, : counts[row]] = table[row, : counts[row]]


def compute_slot_mapping_cpu(table, slots, requests, starts, positions, size, is_on, padding):
    slots.fill_(padding)
    for row, first, end in spans(requests, starts):
        if is_on and row >= 0:
            slots[first:end] = table[row, positions[first:end] // size].long() * size + positions[first:end] % size


def prepare_prefill_inputs_cpu(inputs, _ahead, requests, starts, tokens, prompt_lengths, computed):
    for row, first, end in spans(requests, starts):
        if (done := int(computed[row])) < prompt_lengths[row]:
            inputs[first:end] = tokens[row, done : done + end - first]


def get_prompt_logprobs_token_ids_cpu(_count, starts, requests, computed, tokens):
    return torch.cat(
        [tokens[row, computed[row] + 1 :][: end - first] for row, first, end in spans(requests, starts)]
    ).long()


def prepare_pos_seq_lens_cpu(requests, starts, computed, positions, lengths):
    lengths.zero_()
    for place, (row, first, end) in enumerate(spans(requests, starts)):
        positions[first:end] = torch.arange(end - first) + computed[row]
        lengths[place] = computed[row] + end - first


def combine_sampled_and_draft_tokens_cpu(inputs, requests, last, starts, lengths, prompt_lengths, *_):
    for place, (row, _first, end) in enumerate(spans(requests, starts)):
        if lengths[place] > prompt_lengths[row]:
            inputs[end - 1] = last.view(-1)[row]
    return starts[1 : len(requests) + 1].long() - 1


def post_update_cpu(requests, computed, last, counts, sampled, is_sampled, _rejected, starts, tokens, lengths):
    for place, row in enumerate(requests.tolist()):
        if row >= 0 and is_sampled[place]:
            last[row] = tokens[row, lengths[row]] = token = int(sampled[place, 0])
            lengths[row] += 1
            if counts is not None:
                counts[row, token] += 1
        if row >= 0 and starts is not None:
            computed[row] += starts[place + 1] - starts[place]


def gumbel_sample_cpu(logits, requests, temperatures, seeds, positions, must_divide, *_):
    if POISON_SEED in seeds[requests].tolist():
        raise RuntimeError("a kernel has failed")
    chosen = logits.argmax(-1)
    for place, row in enumerate(requests.tolist()):
        if row >= 0 and temperatures[row] > 0 and logits[place].max().isfinite():
            draw = torch.Generator().manual_seed(hash((int(seeds[row]), int(positions[place]))) % 2**63)
            scaled = logits[place].float() / (temperatures[row] if must_divide else 1)
            chosen[place] = torch.multinomial(scaled.softmax(-1), 1, generator=draw)
    return chosen


def apply_logit_bias_cpu(
    logits, requests, positions, n_allowed, allowed, n_biased, biased, biases, least, n_stops, _restore, stops, _check
):
    for place, row in enumerate(requests.tolist()):
        if n_allowed[row]:
            logits[place] += torch.full_like(logits[place], -torch.inf).index_fill(
                0, allowed[row, : n_allowed[row]].long(), 0
            )
        logits[place, biased[row, : n_biased[row]].long()] += biases[row, : n_biased[row]]
        if positions[place] + 1 < least[row]:
            logits[place, stops[row, : n_stops[row]].long()] = -torch.inf


def cpu_attn_get_scheduler_metadata(**_):
    return None


def cpu_attn_reshape_and_cache(key, value, keys, values, slots, *_, **__):
    size, used = keys.shape[2], (slots[: len(key)] >= 0).nonzero()[:, 0]
    for new, cache in (key, keys), (value, values):
        cache[slots[used] // size, :, slots[used] % size] = new[used]


def cpu_attention_with_kv_cache(
    query, key_cache, value_cache, output, query_start_loc, seq_lens, scale, causal, sliding_window, block_table, **_
):
    requests = zip(pairwise(query_start_loc.tolist()), seq_lens.tolist(), block_table, strict=False)
    for (first, end), length, row in requests:
        blocks = row[: -(-length // key_cache.shape[2])].long()
        keys, values = (
            cache[blocks].transpose(0, 1).flatten(1, 2)[None, :, :length].float() for cache in (key_cache, value_cache)
        )
        distance = torch.arange(length - end + first, length)[:, None] - torch.arange(length)
        sees = (distance >= (0 if causal else -length)) & (
            distance.abs() < (sliding_window if sliding_window > 0 else length)
        )
        asked = query[first:end].transpose(0, 1)[None].float()
        found = torch.nn.functional.scaled_dot_product_attention(
            asked, keys, values, sees, scale=scale, enable_gqa=True
        )
        output[first:end] = found[0].transpose(0, 1)


def slots_of_an_encoder(starts, positions, table, slots, size):
    compute_slot_mapping_cpu(table, slots, torch.arange(len(table)), starts, positions, size, True, -1)


def add_kernels():
    torch.set_num_threads(1)  # on a busy machine, threads wait for each other
    for name, kernel in globals().items():
        if name.startswith("cpu_") or name.endswith("_cpu"):
            setattr(_cpu_ops, name, kernel)
    torch.ops._C.gelu_new = None  # GPT-2 looks it up, and then computes with PyTorch
    torch.ops._C.init_cpu_memory_env = lambda _nodes: None
    torch.ops._C.compute_slot_mapping_kernel_impl = slots_of_an_encoder
