"""The plug-in that the package registers with vLLM."""

import pkgutil

import pytest
import small_models
import tomllib
from engine import Engine
from harness import common, vllm_servers


def beside(connector, other):
    children = [connector, {"kv_connector": other, "kv_role": "kv_both"}]
    return {"kv_connector": "MultiConnector", "kv_role": "kv_both", "kv_connector_extra_config": {"connectors": children}}


@pytest.mark.parametrize("project", ["pyproject.toml", "python/pyproject.toml"])
def test_the_connector_turns_embeddings_on_only_for_a_decoder(tmp_path, project):
    (plug_in,) = tomllib.loads((common.ROOT / project).read_text())["project"]["entry-points"]["vllm.general_plugins"].values()

    def flags(_):
        from vllm import EngineArgs
        from vllm.config import KVTransferConfig

        pkgutil.resolve_name(plug_in)()
        model = str(small_models.write_llava(tmp_path / "model"))
        found = []
        ours = vllm_servers.connector("http://127.0.0.1:1")
        cases = [(ours, False), (ours, True), (ours | {"kv_role": "kv_consumer"}, False)]
        cases += [(beside(ours, other), False) for other in ("OffloadingConnector", "NixlConnector")]
        for connector, is_given in cases:
            config = EngineArgs(model, enable_mm_embeds=is_given, kv_transfer_config=KVTransferConfig(**connector)).create_engine_config()
            # The engine's process repeats this.
            config.__post_init__()
            found.append(config.model_config.multimodal_config.enable_mm_embeds)
        return found

    with Engine() as process:
        assert process.run(flags) == [False, True, True, False, True]
