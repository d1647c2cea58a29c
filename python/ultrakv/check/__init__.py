"""``python -m ultrakv.check MODEL``: runs vLLM with and without the connector, and prints a report. It has no Python API."""
