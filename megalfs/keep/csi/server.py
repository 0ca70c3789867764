"""Answers the kubelet over gRPC. One socket serves both the registration and CSI, so the plugin needs no sidecar."""

import logging
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import grpc

from megalfs.errors import MegalfsError, NotAuthorisedError, StoreError, UsageError
from megalfs.keep.csi.messages import MESSAGES
from megalfs.version import __version__

if TYPE_CHECKING:
    from megalfs.keep.csi.volumes import Volumes

log = logging.getLogger(__name__)

DRIVER = "csi.megalfs.dev"
CALLS_MAX = 128  # each waiting pod takes a thread; a kubelet runs 110 pods by default
# After any other code than UNAVAILABLE, the kubelet takes the volume for untouched and never releases it.
_REFUSALS = {
    NotAuthorisedError: grpc.StatusCode.PERMISSION_DENIED,
    UsageError: grpc.StatusCode.INVALID_ARGUMENT,
}


@contextmanager
def serving(volumes: Volumes, registry: Path, node_name: str) -> Iterator[Path]:
    """Serves on a socket in the kubelet's `plugins_registry`, and yields its path. Raises StoreError."""
    path = registry / f"{DRIVER}.sock"
    server = grpc.server(ThreadPoolExecutor(CALLS_MAX), _services(volumes, path, node_name))
    try:
        path.unlink(missing_ok=True)
        server.add_insecure_port(f"unix://{path}")
    except (OSError, RuntimeError) as error:
        raise StoreError(
            f"cannot listen at {str(path)!r}", hint="--kubelet-dir names the kubelet's directory"
        ) from error
    server.start()
    try:
        yield path
    finally:
        server.stop(grace=None)
        path.unlink(missing_ok=True)


def _services(volumes: Volumes, path: Path, node_name: str) -> list[grpc.GenericRpcHandler]:
    def publish(request: Any) -> None:
        attributes = {pair.key: pair.value for pair in request.volume_context}
        volumes.publish(
            request.volume_id, Path(request.target_path), attributes, is_read_only=request.readonly
        )

    def unpublish(request: Any) -> None:
        volumes.unpublish(request.volume_id, Path(request.target_path))

    def registered(status: Any) -> None:
        if not status.plugin_registered:
            log.error("the kubelet refuses the plugin: %s", status.error)

    info = {"type": "CSIPlugin", "name": DRIVER, "endpoint": str(path), "supported_versions": ["1.0.0"]}
    services = {
        "pluginregistration.Registration": {
            "GetInfo": _constant("PluginInfo", **info),
            "NotifyRegistrationStatus": _action("RegistrationStatus", registered),
        },
        "csi.v1.Identity": {
            "GetPluginInfo": _constant("GetPluginInfoResponse", name=DRIVER, vendor_version=__version__),
            "GetPluginCapabilities": _constant("Empty"),
            "Probe": _constant("Empty"),
        },
        "csi.v1.Node": {
            "NodeGetInfo": _constant("NodeGetInfoResponse", node_id=node_name),
            "NodeGetCapabilities": _constant("Empty"),
            "NodePublishVolume": _action("NodePublishVolumeRequest", publish),
            "NodeUnpublishVolume": _action("NodeUnpublishVolumeRequest", unpublish),
        },
    }
    return [grpc.method_handlers_generic_handler(name, methods) for name, methods in services.items()]


def _constant(message: str, /, **fields: object) -> grpc.RpcMethodHandler[bytes, bytes]:
    answer: bytes = MESSAGES[message](**fields).SerializeToString()
    return grpc.unary_unary_rpc_method_handler(lambda *_: answer)


def _action(message: str, act: Callable[[Any], None]) -> grpc.RpcMethodHandler[Any, bytes]:
    """A method with an empty response. The pod's events show its error."""

    def answer(request: Any, context: grpc.ServicerContext) -> bytes:
        try:
            act(request)
        except MegalfsError as error:
            text = error.line.replace("%", "%%")  # the kubelet uses it as a format for the event
            context.abort(_REFUSALS.get(type(error), grpc.StatusCode.UNAVAILABLE), text)
        return b""

    return grpc.unary_unary_rpc_method_handler(answer, MESSAGES[message].FromString)
