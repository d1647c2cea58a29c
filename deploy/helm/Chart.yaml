apiVersion: v2
name: ultrakv
description: A distributed KV cache for transformer inference
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">=1.28.0-0"
