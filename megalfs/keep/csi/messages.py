"""The fields of protobuf messages that the plugin uses. Unknown fields are skipped, so no generated code is needed.

The numbers are those of `csi.proto` (CSI 1.x), and of the kubelet's `pluginregistration/v1/api.proto`.
"""

from typing import Any

from google.protobuf import descriptor_pool, message_factory
from google.protobuf.descriptor_pb2 import FieldDescriptorProto as Field
from google.protobuf.descriptor_pb2 import FileDescriptorProto

_PACKAGE = "csi"
# A field is a string, unless it has a kind. On the wire, a map is a list of pairs.
_FIELDS = {
    "Empty": {},
    "Pair": {"key": 1, "value": 2},
    "PluginInfo": {"type": 1, "name": 2, "endpoint": 3, "supported_versions": 4},
    "RegistrationStatus": {"plugin_registered": 1, "error": 2},
    "GetPluginInfoResponse": {"name": 1, "vendor_version": 2},
    "NodeGetInfoResponse": {"node_id": 1},
    "NodePublishVolumeRequest": {"volume_id": 1, "target_path": 4, "readonly": 6, "volume_context": 8},
    "NodeUnpublishVolumeRequest": {"volume_id": 1, "target_path": 2},
}
_FLAG = Field(type=Field.TYPE_BOOL)
_KINDS = {
    "plugin_registered": _FLAG,
    "readonly": _FLAG,
    "supported_versions": Field(label=Field.LABEL_REPEATED),
    "volume_context": Field(label=Field.LABEL_REPEATED, type=Field.TYPE_MESSAGE, type_name="Pair"),
}


def _classes() -> dict[str, Any]:
    file = FileDescriptorProto(name="csi.proto", package=_PACKAGE, syntax="proto3")
    for name, fields in _FIELDS.items():
        message = file.message_type.add(name=name)
        for field, number in fields.items():
            added = message.field.add(
                name=field, number=number, type=Field.TYPE_STRING, label=Field.LABEL_OPTIONAL
            )
            added.MergeFrom(_KINDS.get(field, Field()))
    return {
        full_name.removeprefix(f"{_PACKAGE}."): made
        for full_name, made in message_factory.GetMessages([file], descriptor_pool.DescriptorPool()).items()
    }


MESSAGES = _classes()
"""The class of each message, by its name."""
