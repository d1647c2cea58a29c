"""llama.cpp's server with the model of `vllm_servers`, which is converted here because its makers publish no GGUF file."""

import contextlib
import json
import pathlib

import gguf
from huggingface_hub import snapshot_download
from safetensors.torch import load_file

from harness import nodes, vllm_servers


def convert(path):
    folder = pathlib.Path(snapshot_download(vllm_servers.MODEL, allow_patterns=["*.json", "*.txt", "model.safetensors"]))
    config = json.loads((folder / "config.json").read_text())
    heads = {"q_proj": config["num_attention_heads"], "k_proj": config["num_key_value_heads"]}
    writer = gguf.GGUFWriter(path, "llama")
    writer.add_context_length(config["max_position_embeddings"])
    writer.add_embedding_length(config["hidden_size"])
    writer.add_block_count(config["num_hidden_layers"])
    writer.add_feed_forward_length(config["intermediate_size"])
    writer.add_head_count(heads["q_proj"])
    writer.add_head_count_kv(heads["k_proj"])
    writer.add_rope_freq_base(config["rope_theta"])
    writer.add_layer_norm_rms_eps(config["rms_norm_eps"])
    tokenizer = json.loads((folder / "tokenizer.json").read_text())
    tokens, special = sorted(tokenizer["model"]["vocab"], key=tokenizer["model"]["vocab"].get), tokenizer["added_tokens"]
    writer.add_tokenizer_model("gpt2")
    writer.add_tokenizer_pre("smollm")
    writer.add_token_list(tokens)
    writer.add_token_types([gguf.TokenType.CONTROL] * len(special) + [gguf.TokenType.NORMAL] * (len(tokens) - len(special)))
    gguf.SpecialVocab(folder, load_merges=True).add_to_gguf(writer)
    names = gguf.get_tensor_name_map(gguf.MODEL_ARCH.LLAMA, config["num_hidden_layers"])
    for name, tensor in load_file(folder / "model.safetensors").items():
        if count := heads.get(name.split(".")[-2]):
            # llama.cpp rotates neighbouring rows, where the checkpoint pairs the two halves of a head.
            tensor = tensor.unflatten(0, (count, 2, -1)).transpose(1, 2).flatten(0, 2)
        writer.add_tensor(names.get_name(name, [".weight"]), tensor.float().numpy())
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()


@contextlib.contextmanager
def serve(folder):
    """Yields its address. It has no prompt cache, so that equal requests get equal responses."""
    (port,) = nodes.free_ports(1)
    convert(folder / "model.gguf")
    flags = f"--model {folder}/model.gguf --alias {vllm_servers.MODEL} --host 127.0.0.1 --port {port} --parallel 1 --no-cache-prompt"
    with vllm_servers.server(folder, "llama", ["llama-server", *flags.split()], port):
        yield f"127.0.0.1:{port}"
