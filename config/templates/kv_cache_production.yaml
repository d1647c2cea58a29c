# UltraKV: settings for production.
#
#   ultrakv config check --config config/templates/kv_cache_production.yaml
#   ultrakv start        --config config/templates/kv_cache_production.yaml
#
# Every documented key of `kv_cache` is here. A key marked "not yet" is accepted and answered with a warning that says
# what happens instead; delete the line to silence it. Our own settings follow, all at their defaults and commented
# out. `ultrakv config schema` describes every key, `ultrakv config show` prints what is in force and why.

preset: production  # development, production, high_performance, memory_efficient, bulk_processing

kv_cache:
  enabled: true

  # Shape of the model. A loaded model has its own; these two are read by `ultrakv config plan`.
  num_heads: 16
  head_dim: 128

  # Size. max_tokens counts tokens; whichever of the two budgets is reached first binds.
  max_tokens: 16384
  max_memory_mb: 8192
  block_size: 256
  # cache_size: 16384            # the first version's name of max_tokens

  # Who goes first when room is needed, and how blocks are stored: lru, lfu, adaptive, paged, compressed, quantized.
  cache_strategy: adaptive
  cache_mode: inference
  enable_gc: true
  gc_threshold: 0.8              # the share of the budget at which eviction starts
  dtype: float16                 # float32, float16, bfloat16
  monitor_memory: true

  # Blocks stored smaller. Without loss about 0.86 of the original size can be had in float16; the documented 0.3 takes
  # use_quantization: true and a service that accepts the error: services.<name>.error_max of 0.3 or more.
  use_compression: true
  compression_ratio: 0.9         # stored bytes over original bytes
  use_quantization: false
  # quantization_bits: 8         # 8 or 4; read with use_quantization: true
  compression_method: svd        # svd, lowrank, sparse: none of them can restore a block, so none is used
  adaptive_compression: true     # not yet
  adaptive_quantization: false   # not yet

  # Not yet: accelerator memory.
  pin_memory: true
  non_blocking: true
  # device: cuda
  # use_cuda: true

  # Not yet: a cache that outlives a restart.
  enable_persistence: true
  persistence_path: /data/kv_cache

  # Blocks fetched from other nodes of a cluster before they are asked for.
  enable_prefetch: true
  prefetch_size: 8

  # Not yet: warming and profiling ahead of requests.
  enable_warmup: false
  warmup_samples: 100
  enable_profiling: false

  # More than one node takes certificates, and cluster.certs: docs/operations.md, "A cluster". These words cannot.
  enable_distributed: false
  distributed_backend: nccl      # nccl, gloo, mpi

  # Services are always kept apart and always served asynchronously.
  multi_tenant: false
  tenant_isolation: true
  enable_async: true
  async_threads: 2               # not yet
  # num_workers: 4               # not yet
  # batch_size: 1                # not yet
  # min_tokens: 128              # not yet

# http:
#   bind: 127.0.0.1:7800         # another address needs auth.token_file, or another proof
# admin:
#   bind: 127.0.0.1:7801
# auth:
#   token_file: /etc/ultrakv/tokens
# services:
#   bul: {share_group: writers}
#   export_ia: {share_group: writers}
# model:
#   folder: /models/my-llama
# log:
#   format: json
#   level: info
