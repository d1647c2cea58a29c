"""The encoder connector: shares what vLLM's vision and audio encoders compute.

An *item* is the encoder's output for one picture, video or sound: a row of numbers for each of its
tokens. The scheduler's half loads an item into its own memory before it promises it to vLLM, and
sends it to the workers with the step. Nothing can then be lost, and all ranks get the same bytes.
The first rank saves what it has encoded.
"""
