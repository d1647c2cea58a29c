# Every key of the original system, to test that each is accepted.
preset: production
kv_cache:
  enabled: true
  num_heads: 16
  head_dim: 128
  max_tokens: 16384
  max_memory_mb: 8192
  block_size: 256
  # cache_size: 16384
  cache_strategy: adaptive
  cache_mode: inference
  enable_gc: true
  gc_threshold: 0.8
  dtype: float16
  monitor_memory: true
  use_compression: true
  compression_ratio: 0.9
  use_quantization: false
  # quantization_bits: 8
  compression_method: svd
  adaptive_compression: true
  adaptive_quantization: false
  pin_memory: true
  non_blocking: true
  # device: cuda
  # use_cuda: true
  enable_persistence: true
  persistence_path: /data/kv_cache
  enable_prefetch: true
  prefetch_size: 8
  enable_warmup: false
  warmup_samples: 100
  enable_profiling: false
  enable_distributed: false
  distributed_backend: nccl
  multi_tenant: false
  tenant_isolation: true
  enable_async: true
  async_threads: 2
  # num_workers: 4
  # batch_size: 1
  # min_tokens: 128
