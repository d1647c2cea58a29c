# UltraKV: settings for production.
#
#   ultrakv config check --config config/templates/kv_cache_production.yaml
#   ultrakv start        --config config/templates/kv_cache_production.yaml
#
# This file has every `kv_cache` key of the original system. A key marked "not yet" is not implemented and causes a
# warning; delete the line to silence it. Examples of UltraKV's own settings follow, commented out.
# `ultrakv config schema` describes every key; `ultrakv config show` prints the effective values and their sources.

preset: production  # development, production, high_performance, memory_efficient, bulk_processing

kv_cache:
  enabled: true

  # Shape of the model. A loaded model uses its own; these two are read by `ultrakv config plan`.
  num_heads: 16
  head_dim: 128

  # Size. max_tokens counts tokens; the first of the two budgets to be reached applies.
  max_tokens: 16384
  max_memory_mb: 8192
  block_size: 256
  # cache_size: 16384            # the old name of max_tokens

  # Eviction policy and block encoding: lru, lfu, adaptive, paged, compressed, quantized.
  cache_strategy: adaptive
  cache_mode: inference
  enable_gc: true
  gc_threshold: 0.8              # the fraction of the budget at which eviction starts
  dtype: float16                 # float32, float16, bfloat16
  monitor_memory: true

  # Compression. The best lossless ratio for float16 is about 0.86; the original system's 0.3 needs
  # use_quantization: true and a service that accepts the error: services.<name>.error_max of 0.3 or more.
  use_compression: true
  compression_ratio: 0.9         # ratio of stored to original bytes
  use_quantization: false
  # quantization_bits: 8         # 8 or 4; read with use_quantization: true
  compression_method: svd        # svd, lowrank, sparse: none of them can restore a block, so none is used
  adaptive_compression: true     # not yet
  adaptive_quantization: false   # not yet

  # GPUs are used if there are any. The last two keys ask for them, with a warning if there are none.
  pin_memory: true
  non_blocking: true
  # device: cuda
  # use_cuda: true

  # Evicted blocks go to disk, and blocks outlast a restart. Each node needs its own folder.
  enable_persistence: true
  persistence_path: /data/kv_cache

  # Prefetch blocks from other nodes of the cluster.
  enable_prefetch: true
  prefetch_size: 8

  # Not yet: warm-up and profiling.
  enable_warmup: false
  warmup_samples: 100
  enable_profiling: false

  # These keys have no effect: cluster.certs enables clustering. See docs/operations.md, "A cluster".
  enable_distributed: false
  distributed_backend: nccl      # nccl, gloo, mpi

  # Services are always isolated and always served asynchronously.
  multi_tenant: false
  tenant_isolation: true
  enable_async: true
  async_threads: 2               # not yet
  # num_workers: 4               # not yet
  # batch_size: 1                # not yet
  # min_tokens: 128              # not yet

# http:
#   bind: 127.0.0.1:7800         # another address needs auth.token_file, or another form of authentication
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
