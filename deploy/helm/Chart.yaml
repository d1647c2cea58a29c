apiVersion: v2
name: ultrakv
description: A distributed KV cache for transformer inference
version: 0.1.1
appVersion: "0.1.1"
kubeVersion: ">=1.25.0-0"
