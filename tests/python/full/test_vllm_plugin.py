"""The plug-in that the package registers with vLLM."""

import pkgutil

import pytest
import small_models
import tomllib
from engine import Engine
from harness import common, vllm_servers


@pytest.mark.parametrize("project", ["pyproject.toml", "python/pyproject.toml"])
def test_the_connector_turns_embeddings_on_only_for_a_decoder(tmp_path, project):
    (plug_in,) = tomllib.loads((common.ROOT / project).read_text())["project"]["entry-points"]["vllm.general_plugins"].values()

    def flags(_):
        from vllm import EngineArgs
        from vllm.config import KVTransferConfig

        pkgutil.resolve_name(plug_in)()
        model = str(small_models.write_llava(tmp_path / "model"))
        found = []
        for role, is_given in (("kv_both", False), ("kv_both", True), ("kv_consumer", False)):
            connector = vllm_servers.connector("http://127.0.0.1:1") | {"kv_role": role}
            config = EngineArgs(model, enable_mm_embeds=is_given, kv_transfer_config=KVTransferConfig(**connector)).create_engine_config()
            # The engine's process repeats this.
            config.__post_init__()
            found.append(config.model_config.multimodal_config.enable_mm_embeds)
        return found

    with Engine() as process:
        assert process.run(flags) == [False, True, True]
