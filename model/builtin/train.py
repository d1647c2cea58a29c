#!/usr/bin/env python3
"""Trains the built-in model on Jane Austen's novels, on one core, and writes `model.safetensors` beside `config.json`.

README.md in this folder has the commands, the sources and the figures.
"""

import argparse
import json
import math
import pathlib
import re
import struct
import time
import zlib

import torch
import torch.nn.functional as F
from safetensors.torch import save_file

HERE = pathlib.Path(__file__).resolve().parent
CONFIG = json.loads((HERE / "config.json").read_text())
HIDDEN, HEAD, WINDOW = CONFIG["hidden_size"], CONFIG["head_dim"], CONFIG["sliding_window"]
CONTEXT = CONFIG["max_position_embeddings"]
START = 256
SEED = 1811
STEP_TOKENS = 4096
# Short rows are cheap and teach the language; some long ones teach the layers that see everything not to be confused by it.
ROW_TOKENS = [128, 128, 256, 128, 128, 512, 128, 2048]
# Prompts hold bytes that no novel has. A few random ones among the inputs teach the model to read past them.
NOISE = 0.003
MUON_RATE, ADAM_RATE, MOMENTUM = 0.012, 0.006, 0.9


def novels(path):
    """The novels in an R lazy-load database: zlib streams, each a vector of lines in XDR (R Internals, "Serialization Formats")."""
    rest = path.read_bytes()
    while rest:
        stream = zlib.decompressobj()
        vector, rest = stream.decompress(rest[4:]), stream.unused_data
        (version,), (encoding_bytes,) = struct.unpack_from(">i", vector, 2), struct.unpack_from(">i", vector, 14)
        at = 18 + encoding_bytes if version == 3 else 14
        _, count = struct.unpack_from(">ii", vector, at)
        at, lines = at + 8, []
        for _ in range(count):
            _, length = struct.unpack_from(">ii", vector, at)
            lines.append(vector[at + 8:at + 8 + length])
            at += 8 + length
        paragraphs = re.split(rb"\n\s*\n", b"\n".join(lines).replace(b"_", b""))
        yield b"\n".join(b" ".join(paragraph.split()) for paragraph in paragraphs)


def first_weights():
    """Every tensor under the name that checkpoints give it. What writes to the residual stream begins at zero."""
    inner, vocab = CONFIG["intermediate_size"], CONFIG["vocab_size"]
    queries, keys = CONFIG["num_attention_heads"] * HEAD, CONFIG["num_key_value_heads"] * HEAD
    weights = {"model.embed_tokens": torch.randn(vocab, HIDDEN), "model.norm": torch.ones(HIDDEN), "lm_head": torch.zeros(vocab, HIDDEN)}
    for layer in range(CONFIG["num_hidden_layers"]):
        reading = {"self_attn.q_proj": queries, "self_attn.k_proj": keys, "self_attn.v_proj": keys,
                   "mlp.gate_proj": inner, "mlp.up_proj": inner}
        norms = {"input_layernorm": HIDDEN, "post_attention_layernorm": HIDDEN, "self_attn.q_norm": HEAD, "self_attn.k_norm": HEAD}
        own = {name: torch.randn(rows, HIDDEN) / math.sqrt(3 * HIDDEN) for name, rows in reading.items()}
        own |= {name: torch.ones(size) for name, size in norms.items()}
        own |= {"self_attn.o_proj": torch.zeros(HIDDEN, queries), "mlp.down_proj": torch.zeros(HIDDEN, inner)}
        weights |= {f"model.layers.{layer}.{name}": tensor for name, tensor in own.items()}
    return {name: tensor.requires_grad_() for name, tensor in weights.items()}


def attend(q, k, v, sliding):
    """Causal attention over [row][head][token][channel]; a sliding window is computed one window of queries at a time."""
    if not sliding or q.shape[2] <= WINDOW:
        return F.scaled_dot_product_attention(q, k, v, is_causal=True, enable_gqa=True)
    band = torch.ones(WINDOW, 2 * WINDOW, dtype=torch.bool).triu(1).tril(WINDOW)
    q, k, v = (x.split(WINDOW, 2) for x in (q, k, v))
    later = [F.scaled_dot_product_attention(q[at], torch.cat(k[at - 1:at + 1], 2), torch.cat(v[at - 1:at + 1], 2), band, enable_gqa=True)
             for at in range(1, len(q))]
    return torch.cat([attend(q[0], k[0], v[0], False), *later], 2)


def logits(weights, tokens, far=None):
    """[row][token][vocab]. `far` are the positions that the layers without a window are told, where they are not the true ones."""
    def norm(x, name):
        return F.rms_norm(x, x.shape[-1:], weights[name], CONFIG["rms_norm_eps"])

    def rotated(x, positions):
        angles = positions[:, None] * CONFIG["rope_theta"] ** (-torch.arange(0, HEAD, 2) / HEAD)
        (low, high), cos, sin = x.chunk(2, -1), angles.cos(), angles.sin()
        return torch.cat([low * cos - high * sin, high * cos + low * sin], -1)

    x = F.embedding(tokens, weights["model.embed_tokens"])
    for layer, kind in enumerate(CONFIG["layer_types"]):
        own, sliding = f"model.layers.{layer}.", kind == "sliding_attention"
        positions = torch.arange(tokens.shape[1]) if sliding or far is None else far
        h = norm(x, own + "input_layernorm")
        q, k, v = (F.linear(h, weights[f"{own}self_attn.{part}_proj"]).unflatten(-1, (-1, HEAD)).transpose(1, 2) for part in "qkv")
        q, k = rotated(norm(q, own + "self_attn.q_norm"), positions), rotated(norm(k, own + "self_attn.k_norm"), positions)
        x = x + F.linear(attend(q, k, v, sliding).transpose(1, 2).flatten(2), weights[own + "self_attn.o_proj"])
        h = norm(x, own + "post_attention_layernorm")
        h = F.silu(F.linear(h, weights[own + "mlp.gate_proj"])) * F.linear(h, weights[own + "mlp.up_proj"])
        x = x + F.linear(h, weights[own + "mlp.down_proj"])
    return F.linear(norm(x, "model.norm"), weights["lm_head"])


def loss(weights, rows, training):
    """Nats a byte of rows that each follow the mark of a start."""
    tokens, far, length = F.pad(rows[:, :-1], (1, 0), value=START), None, rows.shape[1]
    if training:
        tokens = torch.where(torch.rand(tokens.shape) < NOISE, torch.randint(256, tokens.shape), tokens)
        if length > WINDOW:
            # One jump in the positions shows distances of the whole context within a short row (positional skip-wise training).
            far = torch.arange(length)
            far[torch.randint(length, ()):] += torch.randint(CONTEXT - length, ())
    return F.cross_entropy(logits(weights, tokens, far).flatten(0, 1), rows.flatten())


def orthogonal(matrix):
    """The matrix with all singular values brought near 1 by Muon's Newton-Schulz iteration."""
    if matrix.shape[0] > matrix.shape[1]:
        return orthogonal(matrix.T).T * math.sqrt(matrix.shape[0] / matrix.shape[1])
    x = matrix / (matrix.norm() + 1e-12)
    for _ in range(4):
        gram = x @ x.T
        x = torch.addmm(x, torch.addmm(gram, gram, gram, beta=-4.775, alpha=2.0315), x, beta=3.4445)
    return x


def train(weights, text, steps):
    """Muon for the layers' matrices and Adam for the rest; the rates rise for 20 steps and fall to nothing over the last two thirds."""
    momenta = {name: torch.zeros_like(tensor) for name, tensor in weights.items() if name.endswith("_proj")}
    adam = torch.optim.Adam([tensor for name, tensor in weights.items() if name not in momenta], betas=(0.9, 0.95))
    for step in range(steps):
        length = ROW_TOKENS[step % len(ROW_TOKENS)]
        rows = text[torch.randint(len(text) - length, (STEP_TOKENS // length, 1)) + torch.arange(length)]
        # A few rows at a time stay in the processor's cache.
        parts, nats = rows.split(max(1, 512 // length)), 0.0
        for part in parts:
            share = loss(weights, part, training=True) / len(parts)
            share.backward()
            nats += share.item()
        torch.nn.utils.clip_grad_norm_(weights.values(), 1.0)
        pace = min(1.0, (step + 1) / 20, 1.5 * (1 - step / steps))
        adam.param_groups[0]["lr"] = ADAM_RATE * pace
        adam.step()
        with torch.no_grad():
            for name, momentum in momenta.items():
                gradient = weights[name].grad
                weights[name] -= MUON_RATE * pace * orthogonal(gradient.lerp(momentum.lerp_(gradient, 1 - MOMENTUM), MOMENTUM))
        for tensor in weights.values():
            tensor.grad = None
        if step % len(ROW_TOKENS) == 0:
            print(f"step {step} of {steps}: {nats / math.log(2):.3f} bits a byte, {time.process_time():.0f} s of a core", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("novels", type=pathlib.Path, help="data/Rdata.rdb of the R package janeaustenr 1.0.0")
    parser.add_argument("--steps", type=int, default=480, help=f"of {STEP_TOKENS} bytes each")
    arguments = parser.parse_args()
    torch.manual_seed(SEED)
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    books = list(novels(arguments.novels))
    unseen = next(book for book in books if book.lower().startswith(b"persuasion"))
    weights = first_weights()
    train(weights, torch.tensor(list(b"\n".join(book for book in books if book is not unseen))), arguments.steps)
    stored = {name: tensor.detach().bfloat16() for name, tensor in weights.items()}
    save_file({f"{name}.weight": tensor for name, tensor in stored.items()}, HERE / "model.safetensors")
    held_out = torch.tensor(list(unseen[-2 * CONTEXT:]))
    for length in (WINDOW, 1024, CONTEXT):
        nats = loss({name: tensor.float() for name, tensor in stored.items()}, held_out.view(-1, length), training=False)
        print(f"the end of Persuasion, never seen, in rows of {length}: {nats / math.log(2):.3f} bits a byte")


if __name__ == "__main__":
    main()
