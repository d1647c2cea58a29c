"""A connector beside ours. Like NIXL it insists on its own handshake. For a request with `broken_tokens`, its synchronous load fails."""

from types import SimpleNamespace

from vllm.distributed.kv_transfer.kv_connector.v1 import base


class Other(base.KVConnectorBase_V1, base.SupportsHMA):
    unfilled = ()

    def ignore(self, *_, **__):
        return False, None

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = request_finished_all_groups = ignore

    def get_handshake_metadata(self):
        return "other"

    def set_xfer_handshake_metadata(self, metadata):
        assert set(metadata.values()) == {"other"}

    def get_num_new_matched_tokens(self, request, _):
        return (request.kv_transfer_params or {}).get("broken_tokens", 0), False

    def update_state_after_alloc(self, request, blocks, tokens):
        self.unfilled += tuple(blocks.get_block_ids()[0][: tokens // self._vllm_config.cache_config.block_size])

    def build_connector_meta(self, _):
        return SimpleNamespace(unfilled=vars(self).pop("unfilled", ()))

    def get_block_ids_with_load_errors(self):
        return set(self._get_connector_metadata().unfilled)
