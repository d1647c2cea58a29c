# UltraKV: production settings for each node.
#
#   cp config/templates/kv_cache_production.yaml config/kv_cache.yaml
#
# docker-compose.yml reads that copy; without Docker, pass `--config config/kv_cache.yaml`. Variables in .env override it.
# docs/reference/configuration.md describes every key.

kv_cache:
  enabled: true

  # The budget of one node. docker-compose.yml starts nine nodes.
  max_memory_mb: 1024
  # A second budget, in tokens; the first one reached applies. `ultrakv config plan` converts tokens to bytes.
  # max_tokens: 16384

  cache_strategy: adaptive       # or lru, lfu, paged, compressed, quantized
  dtype: float16                 # or float32, bfloat16

  # Lossless compression of every block. Without it, `adaptive` compresses only when memory is short.
  use_compression: true
  # Lossy, within each service's error_max.
  use_quantization: false

  # Evicted blocks go to disk, and outlast a restart.
  enable_persistence: true

  # Copy blocks from other nodes before requests need them.
  enable_prefetch: true
  prefetch_size: 16

cache:
  # `prompt_cache_retention: "24h"` is a maximum, as with OpenAI, and reserves no space.
  retention_is_hint: true

# The six business services, on ports 8000 to 8005.
service_doors:
  open: true

log:
  # The last directive logs what each response took from the cache.
  level: warn,openraft=off,ultrakv=info,ultrakv_gateway::process=debug

# The services write nothing until a model is named: a folder, or org/name on the Hugging Face hub.
# model:
#   folder: HuggingFaceTB/SmolLM2-360M-Instruct
#   embedding_folder: sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2

# Services in one group share blocks.
# services:
#   bul: {share_group: writers}
#   export_ia: {share_group: writers}
