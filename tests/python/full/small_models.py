"""Writes small models with random weights. These are large enough, and states fade slowly enough, that a wrong page changes the tokens."""

import json

VOCABULARY = 640
IMAGE_TOKEN = VOCABULARY - 1
QWEN_TOKENS = {
    "image": ("<|image_pad|>", IMAGE_TOKEN),
    "video": ("<|video_pad|>", VOCABULARY - 2),
    "vision_start": ("<|vision_start|>", VOCABULARY - 3),
    "vision_end": ("<|vision_end|>", VOCABULARY - 4),
}
SIZES = {
    "vocab_size": VOCABULARY,
    "num_hidden_layers": 4,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "hidden_size": 128,
    "intermediate_size": 192,
    "max_position_embeddings": 8192,
    "initializer_range": 0.12,
    "bos_token_id": 1,
    "eos_token_id": 2,
    "pad_token_id": 0,
}


def alternating(other, full="full_attention"):
    return {"layer_types": [other, full, other, full]}


def prefixed(prefix, **settings):
    return {f"{prefix}_{name}": value for name, value in settings.items()}


WINDOWS = alternating("sliding_attention") | {"sliding_window": 80, "head_dim": 32}
# vLLM's CPU kernels take only these sizes of linear heads and of MLA's latent.
LINEAR = alternating("linear_attention") | prefixed("linear", key_head_dim=128, value_head_dim=128, num_key_heads=2, num_value_heads=2)
LATENT = {"kv_lora_rank": 512, "qk_rope_head_dim": 64, "qk_nope_head_dim": 128, "v_head_dim": 128, "q_lora_rank": 32}
EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 64}
MAMBA = alternating("mamba", "attention") | prefixed("mamba", n_heads=8, d_head=32, d_state=16, chunk_size=32)
# By Transformers' model type.
SETTINGS = {
    "llama": {"num_hidden_layers": 2},
    "mistral": {"sliding_window": 80, "head_dim": 32},
    "gemma3_text": WINDOWS | {"query_pre_attn_scalar": 32, "layer_types": ["sliding_attention"] * 3 + ["full_attention"]},
    "gemma4_text": WINDOWS
    | {"num_kv_shared_layers": 2, "global_head_dim": 64, "hidden_size_per_layer_input": 16, "vocab_size_per_layer_input": VOCABULARY},
    "gpt_oss": WINDOWS | {"head_dim": 64, "num_local_experts": 4, "num_experts_per_tok": 2, "max_position_embeddings": 131072},
    "qwen3_5_text": LINEAR | {"head_dim": 128},
    "qwen3_next": LINEAR | EXPERTS | {"head_dim": 128, "num_experts": 4, "shared_expert_intermediate_size": 64},
    "granitemoehybrid": MAMBA
    | {"num_local_experts": 0, "shared_intermediate_size": 128, "position_embedding_type": "nope", "attention_multiplier": 0.2},
    "lfm2": alternating("conv") | {"conv_dim": 128, "block_dim": 128, "block_auto_adjust_ff_dim": False},
    "deepseek_v3": LATENT | EXPERTS | {"num_key_value_heads": 4, "first_k_dense_replace": 4, "n_group": 1, "topk_group": 1},
}


def options_of(family):
    """What vLLM needs for a family on a CPU."""
    return {"dtype": "bfloat16"} if family.startswith("qwen") else {}


def write_model(kind, folder, seed=0, **settings):
    import torch
    import transformers

    torch.manual_seed(seed)
    config = transformers.AutoConfig.for_model(kind, **SIZES | SETTINGS[kind] | settings)
    model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.float32).requires_grad_(False)
    for name, tensor in model.named_parameters():
        match name.split(".")[-2:]:
            case [_, "A_log"]:
                tensor.fill_(-7)
            case ["mamba", "D" | "dt_bias"]:
                tensor.fill_(0)
            # A tied embedding of full size would predict the last token again.
            case ["embed_tokens", _] if config.tie_word_embeddings:
                tensor /= 10
    model.save_pretrained(folder)
    return folder


def write_llava(folder, seed=0):
    """A "llama" that sees images of 32 pixels a side."""
    import tokenizers
    import torch
    import transformers
    from safetensors.torch import load_file, save_file

    torch.manual_seed(seed)
    pixels, widths = 32, {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=pixels, patch_size=8, **widths),
        text_config=transformers.LlamaConfig(**SIZES | SETTINGS["llama"], architectures=["LlamaForCausalLM"]),
        image_token_index=IMAGE_TOKEN,
    )
    transformers.LlavaForConditionalGeneration(config).save_pretrained(folder)
    # vLLM expects the level `vision_model`, which published checkpoints have.
    tensors = {name.replace("vision_model.", ""): tensor.clone() for name, tensor in load_file(folder / "model.safetensors").items()}
    save_file({name.replace("tower.", "tower.vision_model."): tensor for name, tensor in tensors.items()}, folder / "model.safetensors")
    vocabulary = {str(token): token for token in range(IMAGE_TOKEN)} | {"<image>": IMAGE_TOKEN}
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "0"))
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, extra_special_tokens={"image_token": "<image>"})
    images = transformers.CLIPImageProcessor(size={"shortest_edge": pixels}, crop_size=pixels)
    features = {"patch_size": 8, "vision_feature_select_strategy": "default", "num_additional_image_tokens": 1}
    transformers.LlavaProcessor(images, tokenizer, **features).save_pretrained(folder)
    return folder


def write_qwen3_vl(folder, seed=0):
    """It sees pictures and videos of any size, with a token for 16 by 16 pixels. An item is twice as wide as a token's embedding."""
    import tokenizers
    import torch
    import transformers

    torch.manual_seed(seed)
    rope = {"rope_type": "default", "rope_theta": 10000, "mrope_section": [6, 5, 5], "mrope_interleaved": True}
    widths = {"hidden_size": 64, "intermediate_size": 64, "depth": 2, "num_heads": 2, "out_hidden_size": SIZES["hidden_size"]}
    config = transformers.Qwen3VLConfig(
        vision_config=widths | {"patch_size": 8, "num_position_embeddings": 64, "deepstack_visual_indexes": [0], "initializer_range": 0.12},
        text_config=SIZES | SETTINGS["llama"] | {"head_dim": 32, "rope_parameters": rope},
        **{f"{name}_token_id": token for name, (_, token) in QWEN_TOKENS.items()},
    )
    transformers.Qwen3VLForConditionalGeneration(config).save_pretrained(folder)
    vocabulary = {str(token): token for token in range(VOCABULARY - len(QWEN_TOKENS))} | dict(QWEN_TOKENS.values())
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel(vocabulary, "0"))
    special = {f"{name}_token": text for name, (text, _) in QWEN_TOKENS.items()}
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, extra_special_tokens=special)
    patches = {"patch_size": 8, "merge_size": 2, "temporal_patch_size": 2, "size": {"shortest_edge": 32 * 32, "longest_edge": 256 * 256}}
    images, videos = transformers.Qwen2VLImageProcessor(**patches), transformers.Qwen3VLVideoProcessor(**patches)
    transformers.Qwen3VLProcessor(images, tokenizer, videos).save_pretrained(folder)
    return folder


def write_tower_adapter(folder, seed):
    """A LoRA adapter of the encoder of `write_qwen3_vl`."""
    import torch
    from safetensors.torch import save_file

    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text(json.dumps({"r": 8, "lora_alpha": 16, "target_modules": ["linear_fc1"]}))
    torch.manual_seed(seed)
    name = "base_model.model.model.visual.blocks.0.mlp.linear_fc1.lora_{}.weight"
    save_file({name.format("A"): torch.randn(8, 64), name.format("B"): torch.randn(64, 8)}, folder / "adapter_model.safetensors")


def write_adapter(folder, seed):
    """A LoRA adapter of the values of "llama"."""
    import torch
    from safetensors.torch import save_file

    folder.mkdir(exist_ok=True)
    (folder / "adapter_config.json").write_text(json.dumps({"r": 8, "lora_alpha": 16, "target_modules": ["v_proj"]}))
    torch.manual_seed(seed)
    name = "base_model.model.model.layers.0.self_attn.v_proj.lora_{}.weight"
    save_file({name.format("A"): torch.randn(8, 128) / 4, name.format("B"): torch.randn(64, 8) / 4}, folder / "adapter_model.safetensors")


def write_eagle(llama, folder):
    """An EAGLE draft that has the first layer of a "llama"."""
    import torch
    from safetensors.torch import load_file, save_file

    folder.mkdir()
    (folder / "config.json").write_text(json.dumps(json.loads((llama / "config.json").read_text()) | {"num_hidden_layers": 1}))
    tensors = load_file(llama / "model.safetensors").items()
    layer = {name.removeprefix("model."): tensor for name, tensor in tensors if ".0." in name and "input_layernorm" not in name}
    save_file(layer | {"fc.weight": torch.eye(128, 256)}, folder / "model.safetensors")
